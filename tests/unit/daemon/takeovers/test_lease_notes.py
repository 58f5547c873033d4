# SPDX-License-Identifier: GPL-2.0-or-later
"""The notes of the leases that this boot has had reach the next daemon."""

from __future__ import annotations

from enforcer.daemon.takeovers.lease_notes import LeaseNote, LeaseNotes
from enforcer.model.disks.resource import DevNum, ResourceId

PART, DISK, POOL = map(ResourceId.parse, ("wwn-a/p1", "wwn-b", "pool-md-01"))
SAMPLE = """{"boot_id": "boot-1"}
{"resource": "wwn-a/p1", "token": 7, "pools": ["pool-md-01"], "promises": true}
{"resource": "wwn-b", "token": 8, "reserved": true}
{"lun": "wwn-a", "harmless": 12}
{"resource": "wwn-c", "token": 9}
{"resource": "wwn-b", "token": 8, "devices": ["8:16"], "doubted": true, "taken": true, "stopped": true}
{"resource": "wwn-c"}
"""
NOTED = {
    PART: LeaseNote(7, (POOL,), promises=True),
    DISK: LeaseNote(8, doubted=True, taken=True, devices=(DevNum(8, 16),), stopped=True),
}


def test_a_file_is_read_up_to_a_torn_line_and_only_by_its_boot(tmp_path):
    file = tmp_path / "leases.jsonl"
    file.write_text(SAMPLE + '{"resource": "wwn-')
    notes = LeaseNotes(file, "boot-1")
    assert notes.leases == NOTED and (notes.harmless_token("wwn-a"), notes.harmless_token("wwn-b")) == (12, 8)
    assert LeaseNotes(file, "boot-2").leases == {}
    notes.put(POOL, LeaseNote(7))
    assert LeaseNotes(file, "boot-1").leases == {**NOTED, POOL: LeaseNote(7)}


def test_the_file_stays_short_however_many_leases_come_and_go(tmp_path):
    file = tmp_path / "leases.jsonl"
    notes = LeaseNotes(file, "boot-1")
    notes.put(PART, NOTED[PART])
    notes.put_harmless("wwn-a", 12)
    for token in range(500):
        notes.put(DISK, LeaseNote(token))
        notes.put(DISK, None)
    again = LeaseNotes(file, "boot-1")
    assert (again.leases, again.harmless_token("wwn-a")) == ({PART: NOTED[PART]}, 12)
    assert len(file.read_text().splitlines()) < 120


def test_a_write_that_has_failed_is_made_up_for(tmp_path):
    file = tmp_path / "run/leases.jsonl"
    notes = LeaseNotes(file, "boot-1")
    notes.put(DISK, NOTED[DISK])
    file.parent.mkdir(exist_ok=True)
    notes.retry_write()
    assert LeaseNotes(file, "boot-1").leases == {DISK: NOTED[DISK]}
