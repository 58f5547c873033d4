# SPDX-License-Identifier: GPL-2.0-or-later
"""The daemon records where a disk is mounted, and who has changed its protection."""

from lab_site import ask, check, end, hold, leases, records

from enforcer.linux.processes import login
from tools.simulation.scheduler import sleep


def test_the_log_and_the_who_command_on_both_nodes_have_the_mount_point_of_an_fsconfig_mount():
    def story(site):
        use = hold(site, "fsconfig")
        sleep(8)
        mount, note = (each for each in records(site.nodes[0]) if each["kind"] in ("mount", "mounted"))
        assert note["event"] == mount["id"] and note["target"].startswith("/srv/")
        assert [each["facts"]["target"] for node in site.nodes for each in leases(node)] == 2 * [note["target"]]
        end(use)

    check(story)


def test_each_verb_that_changes_protection_has_one_note_with_the_kernels_user(monkeypatch):
    def story(site):
        one, two = site.nodes
        ask(one, "policy-reload", user="mallory")
        ask(one, "reservations-give-up")
        two.power_off()
        sleep(20)
        ask(one, "fence-confirm", node=two.name, boot_id=two.boot.id)
        ask(one, "node-retire", node=two.name)
        sleep(1)
        signed = [(each["kind"], each["user"]) for each in records(one) if "user" in each]
        assert signed == [(kind, "alice") for kind in ("reload", "command", "fence-confirm", "node-retire")]

    monkeypatch.setattr(login, "audit_fields", lambda _pid: {"user": "alice"})
    check(story)
