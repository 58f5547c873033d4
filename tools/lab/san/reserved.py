# SPDX-License-Identifier: GPL-2.0-or-later
"""A SAN whose nodes reserve what they lease, on both transports."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from tools.lab.machines.vm import CommandFailed, Node
from tools.lab.san import keys
from tools.lab.san.array import Volume
from tools.lab.san.cluster import POLICY, San
from tools.lab.san.initiator import Initiator

PATIENT_POLICY = POLICY.replace('"15s"', '"30s"') + 'wait  = "25s"\n'
_LOST = """[lost]
reservation = ["wwn-0x6001405*", "nvme-uuid.5a4d45c1*"]
reservation_volatile = true  # nvmet keeps no reservation over a restart
"""


class ReservedSan(San):
    """The initiators are quick. Callers do not wait until ``let_callers_wait``."""

    lost = _LOST

    def __init__(
        self, kernel: str = "6.12", *, ttl_s: int = 10, say: Callable[[str], None] | None = None, save: bool = True
    ) -> None:
        super().__init__(kernel, ttl_s=ttl_s, say=say, save=save)
        self.initiators = {node: Initiator(node, quick=True) for node in self.nodes}

    def _begin(self) -> None:
        super()._begin()
        self.array.enable_anew(*self.array.namespaces())

    def switch_off(self) -> None:
        super().switch_off()
        self.policy = POLICY

    def let_callers_wait(self, on: bool = True) -> None:
        """Reload the policy of the running nodes, with or without a ``wait`` of 25 s. Raises CommandFailed."""
        self.policy = PATIENT_POLICY if on else POLICY
        for node in (node for node in self.nodes if node.alive):
            node.put("/run/policy.d/10-san.toml", self.policy, 0o644)
            if not (said := self.ask(node, "policy-reload")) or "error" in said:
                raise CommandFailed(f"{node.name} does not reload its policy: {said}")

    def reserved(self, node: Node, volume: Volume) -> keys.Reserved:
        """Ask the array for the reservation of a volume, with a node's tools. Raises CommandFailed."""
        return keys.read(self.initiators[node], volume)

    def roster(self, volume: Volume) -> list[dict[str, Any]]:
        """List the members that the store has for a volume."""
        assert self.lab.etcd is not None
        key = f"/enforcer/lab/roster/{volume.lun}"
        found = self.lab.etcd.records(key).get(key)
        return list(found.value["members"]) if found else []
