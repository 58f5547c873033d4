# SPDX-License-Identifier: GPL-2.0-or-later
"""An entry of ``[lost] reservation`` either brings the takeover, or ``status`` says what to write."""

from __future__ import annotations

from lab_site import ask, away, check, edit_settings, end, hold, leases, restart, works, writable

from tools.simulation.scheduler import sleep, until


def write(site, old, new):
    for number, node in enumerate(site.nodes):
        edit_settings(node, old, new)
        restart(site, number)
    sleep(10)


def findings(node):
    return {each["code"]: each for each in ask(node, "status")["findings"]}


def test_the_alias_of_a_map_is_a_finding_and_its_wwid_brings_the_takeover_with_the_next_use():
    def story(site):
        one = site.nodes[0]
        wwn = one.luns[0].name
        write(site, "[lost]", '[lost]\nreservation = ["mpatha"]')
        use = hold(site, "mount")
        assert all(f'write "{wwn}"' in findings(node)["reservation-without-lun"]["remedy"] for node in site.nodes)

        write(site, "mpatha", f"/dev/mapper/3{wwn.removeprefix('wwn-0x')}")  # as an upgrade does to such an entry
        assert not any("reservation-without-lun" in findings(node) for node in site.nodes)
        assert writable(one) and not site.luns[0].array.type and leases(one)[0]["guarantee"] == "none"
        assert [each["resource"] for each in ask(one, "status")["no_takeover"]] == [wwn]

        end(use)
        hold(site, "mount")
        with away(one):
            assert until(lambda: works(site, "mount", 1), 60, every_s=5)

    check(story, stack="multipath", takeover="none")
