# SPDX-License-Identifier: GPL-2.0-or-later
"""A standby that could evict the holder is no finding, and its check registers no key. One without paths is."""

from __future__ import annotations

import time

from lab_reserved import end, guarantees, roles, writer

from tools.lab import pace
from tools.lab.san.fabric import ISCSI


def findings(san, node):
    return [each for each in san.ask(node, "status")["findings"] if "take over" in each["message"]]


def test_a_standby_is_ready_under_reservations_until_it_has_lost_its_paths(reserved):
    san, (one, two) = reserved, reserved.nodes
    volumes = san.lun, san.namespace
    mark = san.array.mark()
    running = [writer(one, san.initiators[one].device(volume)) for volume in volumes]
    before = [roles(san, volume) for volume in volumes]
    time.sleep(30)  # two checks, and the rounds that carry their result
    assert all("reservation" in str(guarantees(san, volume)) for volume in volumes)
    assert (findings(san, one), findings(san, two)) == ([], [])
    assert [roles(san, volume) for volume in volumes] == before and not san.array.writes(node=two, since=mark)

    san.initiators[two].logout(ISCSI)
    pace.until(60, lambda: findings(san, one), lambda: san.ask(two, "status")["findings"])
    (found,) = findings(san, one)
    print(found)
    assert (found["code"], found["subject"], len(found["disks"])) == ("standby-not-ready", "node-2", 1)
    san.initiators[two].login(ISCSI)
    pace.until(90, lambda: not findings(san, one), lambda: findings(san, one))
    for each in running:
        end(each)
