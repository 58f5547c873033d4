# SPDX-License-Identifier: GPL-2.0-or-later
"""The pods and the claim for which a disk is used in Kubernetes."""

from __future__ import annotations

from dataclasses import dataclass

from enforcer.model.lease import CLAIM, POD

READ_ONLY_MANY, READ_WRITE_MANY = "ReadOnlyMany", "ReadWriteMany"
MAX_NAMED_PODS = 3


@dataclass(frozen=True, slots=True, order=True)
class Pod:
    """One pod on this node."""

    namespace: str
    name: str
    uid: str

    def __str__(self) -> str:
        return f"{self.namespace}/{self.name}"


@dataclass(frozen=True, slots=True)
class Workload:
    """The pods that use a volume, and its claim.

    Several pods on one node may share a claim. A volume that stands in a pod's spec has none.
    """

    pods: tuple[Pod, ...]
    claim: str = ""  # NAMESPACE/NAME
    modes: frozenset[str] = frozenset()  # the claim's access modes
    block: bool = False  # its volumeMode is Block
    readers: frozenset[str] = frozenset()  # the uids of the pods that name the claim only with readOnly: true

    @property
    def shares_block(self) -> bool:
        """True for a block volume that several nodes may have open."""
        return self.block and not self.modes.isdisjoint((READ_WRITE_MANY, READ_ONLY_MANY))

    def facts(self) -> dict[str, str]:
        """Return the facts for leases and audit records."""
        pods = ",".join(map(str, self.pods[:MAX_NAMED_PODS]))
        return {name: fact for name, fact in ((POD, pods), (CLAIM, self.claim)) if fact}
