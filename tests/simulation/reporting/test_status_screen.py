# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer status`` answers first, and what it says of a node's death comes true."""

import io

import pytest
from lab_site import TTL_S, ask, away, check, hold, works

from enforcer.cli.arguments import parser
from enforcer.cli.commands import status
from enforcer.frontend.control_client import ControlClient
from enforcer.frontend.output import Output
from tools.simulation.scheduler import sleep, until


@pytest.fixture
def screen(monkeypatch):
    def of(node, *more):
        monkeypatch.setattr(ControlClient, "ask", lambda _, verb, fields=None: ask(node, verb, **(fields or {})))
        status.run(parser().parse_args(["--socket", "none", "status", *more]), Output(shown := io.StringIO(), width=80))
        return shown.getvalue()

    return of


def words(text):
    return " ".join(text.split())


def test_a_healthy_pair_with_five_disks_fits_one_screen_and_shows_no_internals(screen):
    def story(site):
        one, two = site.nodes
        for disk in range(5):
            hold(site, "mount", node=disk % 2, disk=disk)
        shown = screen(one)
        lines = shown.splitlines()
        assert lines[0].startswith("Protected: ") and len(lines) <= 23 and max(map(len, lines)) <= 80
        assert f"live: {one.name} (this node), {two.name}" in shown
        assert sorted(line.split()[1] for line in lines if " held " in line) == [one.name] * 3 + [two.name] * 2
        answer = ask(one, "status")
        internals = answer["boot_id"], answer["session"], answer["policy_digest"][:16], "misses", "guarantee"
        assert not any(each in shown for each in internals)
        verbose = screen(one, "-v")
        assert all(each in verbose for each in internals)

    check(story, stack="volumes", volumes=5)


def test_after_a_death_the_findings_come_before_the_nodes_and_the_holders(screen):
    def story(site):
        one, two = site.nodes
        for disk in range(5):
            hold(site, "mount", disk=disk)
        one.power_off()
        sleep(2 * TTL_S)
        shown = screen(two)
        command = f"enforcer fence confirm {one.name} --boot-id {one.boot.id}"
        assert shown.count("fence confirm") == 1 and shown.count(f"{one.name}  stranded") == 5
        assert shown.index(command) < shown.index(f"silent: {one.name}") < shown.index(f"{one.name}  stranded")
        assert "lv-" not in shown + screen(two, "--cluster")

    check(story, stack="volumes", volumes=5)


def test_without_the_store_no_disk_looks_free(screen):
    def story(site):
        one, two = site.nodes
        assert "No disk is leased." in screen(two)
        hold(site, "mount")
        with away(two):
            sleep(2 * TTL_S)
            shown = screen(two)
        assert "No disk" not in shown and "Who holds what is not known" in shown and f"silent: {one.name}" not in shown
        assert "live:" not in shown

    check(story)


@pytest.mark.parametrize(
    ("setup", "said", "by_itself"),
    [
        ({}, "when it has booted again, or when you confirm on another node that it is off", False),
        ({"agents": "by-hand"}, "when it has booted again, or when you switch it off with enforcer fence run", False),
        ({"agents": "on-demand"}, "when another node needs them, and switches it off", True),
        ({"takeover": "cut"}, "s, because it fences itself (cut)", True),
        ({"takeover": "reserve"}, "when another node needs them, and evicts it", True),
    ],
)
def test_the_disks_become_free_by_themselves_only_where_the_screen_says_so(screen, setup, said, by_itself):
    def story(site):
        one = site.nodes[0]
        assert said in words(screen(one))
        hold(site, "mount")
        assert said in words(screen(one))
        with away(one):
            sleep(2 * TTL_S)
            assert bool(until(lambda: works(site, "mount", 1), 3 * TTL_S, every_s=6)) == by_itself

    check(story, **setup)


def test_a_stranded_md_array_has_its_name_in_the_finding(screen):
    def story(site):
        hold(site, "mount")
        site.nodes[0].power_off()
        sleep(2 * TTL_S)
        shown = screen(site.nodes[1])
        assert "! md array books, " in shown and "name:pool" not in shown

    check(story, stack="md")
