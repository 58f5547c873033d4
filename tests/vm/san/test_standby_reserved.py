# SPDX-License-Identifier: GPL-2.0-or-later
"""A standby that could evict the holder is no finding, and its check registers no key. One that could not is."""

from __future__ import annotations

import time

from lab_reserved import end, guarantees, roles, writer

from tools.lab import pace


def findings(san, node):
    return [each for each in san.ask(node, "status")["findings"] if "take over" in each["message"]]


def test_a_standby_is_ready_under_reservations_unless_multipathd_has_a_key_there(reserved):
    san, (one, two) = reserved, reserved.nodes
    volumes = san.lun, san.namespace
    mark, settings = san.array.mark(), two.get("/etc/multipath.conf")
    san.initiators[two].configure("defaults {\n reservation_key 0x2\n}\n")
    name = san.initiators[two].device(san.lun).rpartition("/")[2]
    pace.until(30, lambda: "0x2" in two.run(f"multipathd getprkey map {name}").out, "no key")
    running = [writer(one, san.initiators[one].device(volume)) for volume in volumes]
    before = [roles(san, volume) for volume in volumes]
    assert all("reservation" in str(guarantees(san, volume)) for volume in volumes)
    pace.until(60, lambda: findings(san, one), lambda: san.ask(two, "status")["findings"])
    (found,) = findings(san, one)
    assert (found["code"], found["subject"], len(found["disks"])) == ("standby-not-ready", "node-2", 1)
    assert "node-2 could not evict node-1: multipathd has a reservation_key" in found["message"]

    two.put("/etc/multipath.conf", settings)
    san.initiators[two].configure("")
    pace.until(90, lambda: not findings(san, one), lambda: findings(san, one))
    time.sleep(15)  # two more checks would be over
    assert (findings(san, one), findings(san, two)) == ([], [])
    assert [roles(san, volume) for volume in volumes] == before and not san.array.writes(node=two, since=mark)
    for each in running:
        end(each)
