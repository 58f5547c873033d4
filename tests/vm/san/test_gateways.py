# SPDX-License-Identifier: GPL-2.0-or-later
"""Each node has its own gateway to one disk, and the gateways keep separate reservations. The array is the judge."""

from __future__ import annotations

from lab_paths import refusal, restart, works
from lab_reserved import filesystems, guarantees, roles, taken_over, writer, writes_on

from tools.lab import pace
from tools.lab.san import gateways


def _finding(san, node):
    found = san.ask(node, "status").get("findings", ())
    return next((each for each in found if each["code"] == "reservations-separate"), None)


def test_a_holder_behind_another_gateway_is_reported_and_not_evicted_and_a_fencing_frees_its_disk(reserved):
    san, (one, two), volume = reserved, reserved.nodes, reserved.lun
    gateways.move_to_own_gateway(san, two)
    (stack,) = filesystems(san, volume)
    works(san, one, f"{stack.mount} && echo synced >{stack.place}/f && sync -f {stack.place}")
    running = writer(one, f"{stack.place}/busy")
    assert guarantees(san, volume) == ["reservation"]
    assert (san.reserved(one, volume).type, san.reserved(two, volume).type) == ("WERO", None)

    found = pace.until(san.ttl_s + 30, lambda: _finding(san, two), "the standby has noticed nothing", every_s=1)
    assert found["subject"] == "node-1" and volume.lun in found["message"]
    restart(san, two)
    assert _finding(san, two)

    one.link(False)  # it loses the store, and keeps the storage
    pace.until(
        san.ttl_s + 60,
        lambda: "separate reservations" in refusal(san, two, stack.mount)["reason"],
        lambda: san.records(two)[-1],
        every_s=1,
    )
    assert "separate reservations" in str(san.ask(two, "evict", node="node-1")["error"])
    writes_on(running)
    assert (roles(san, volume), gateways.turns(san, volume)) == ({"node-1": "writer"}, [one.name])

    (member,) = san.roster(volume)
    one.power_off()
    works(san, two, san.cli(f"fence confirm node-1 --boot-id {member['boot_id']} --yes"))
    taken_over(san, two, stack.mount)
    works(san, two, f"grep -qx synced {stack.place}/f && echo new >{stack.place}/g && {stack.umount}")
    assert gateways.turns(san, volume) == [one.name, two.name]
