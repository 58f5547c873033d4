# SPDX-License-Identifier: GPL-2.0-or-later
"""A round's comparison by content grows no faster than the number of disks."""

import pytest
from lab_calls import calls_of
from lab_contents import SETTLE_S, attach, attach_by_wwn, only_defaults
from lab_site import check

from enforcer.daemon.contents.comparer import DiskComparer
from tools.simulation.scheduler import sleep
from tools.simulation.storage import TemplateLun


@pytest.mark.parametrize("has_wwn", [False, True])
def test_a_disk_costs_the_same_however_many_others_the_nodes_have(monkeypatch, has_wwn):
    seen, notify = [], DiskComparer._notify_disks

    def counted(comparer):
        compared, tracked = len([*comparer._disks()]), len(comparer._tracked.all)
        seen.append((compared, calls_of(notify, comparer), calls_of(comparer._with_old_names) / max(tracked, 1)))

    def calls_with(site, slots):
        for slot in slots:
            lun = TemplateLun(7 + slot, uuid=b"disk %d" % slot)
            for node in site.nodes:
                attach_by_wwn(node, lun) if has_wwn else attach(node, lun, slot)
        sleep(SETTLE_S)
        compared, comparing, renaming = seen[-1]
        assert compared == max(slots)
        return comparing / compared, renaming

    def story(site):
        only_defaults(site)
        few, many = calls_with(site, [1]), calls_with(site, range(2, 13))
        assert all(after <= before for before, after in zip(few, many, strict=True)), (few, many)

    monkeypatch.setattr(DiskComparer, "_notify_disks", counted)
    check(story)
