# SPDX-License-Identifier: GPL-2.0-or-later
"""Once ``enforcer store rebuild`` has returned, no node asks for another."""

from __future__ import annotations

from lab_site import ask, check, hold, records, refusal, works

from enforcer.cli.main import main
from enforcer.daemon.leases.leases import Leases
from tools.simulation.conditions import Fault
from tools.simulation.judges.messages import RESTORED
from tools.simulation.scheduler import sleep, until, world

ADVICE = "enforcer store rebuild"


def after_restore(story):
    """Play a story after etcd was put back to a snapshot that lacks the lease of node 0."""

    def whole(site):
        snapshot = site.etcd.snapshot()
        hold(site, "mount")
        sleep(6)
        one, two = (node.conditions.under(Fault(RESTORED, hits=1)) for node in site.nodes)
        with one, two:
            site.judges.lose_leases()
            site.etcd.restore(snapshot)
            story(site)

    check(whole)


def advising(node):
    return [verb for verb in ("status", "who", "cluster-status") if ADVICE in str(ask(node, verb))]


def test_each_node_says_at_once_that_the_store_grants_again(tmp_path, capsys):
    def keep_log(node, name):
        (tmp_path / name).write_text((node.place / "log/audit.jsonl").read_text())

    def explained(name):
        assert main(["explain", "last", "--file", str(tmp_path / name)]) == 0
        return " ".join(capsys.readouterr().out.split())

    def story(site):
        one, two = site.nodes
        assert until(lambda: advising(one) and advising(two), 10, every_s=1)
        assert all(ADVICE in refusal(site, "mount", node, 1)["remedy"] for node in (0, 1))
        keep_log(one, "before")
        ask(two, "store-rebuild", within_s=60)
        assert not advising(one) and not advising(two)
        assert works(site, "mount", 0, 1)
        assert all([each["kind"] for each in records(node)].count("store-rebuild") == 1 for node in site.nodes)
        for node in site.nodes:
            keep_log(node, node.name)

    after_restore(story)
    assert ADVICE in explained("before")
    assert all(ADVICE not in said and "rebuilt since" in said for said in map(explained, ("node-0", "node-1")))
    (tmp_path / "reworded").write_text((tmp_path / "node-0").read_text().replace(ADVICE, "have the store rebuilt"))
    assert "rebuilt since" in explained("reworded")


def test_a_node_that_cannot_report_says_why_and_asks_for_no_second_rebuild(monkeypatch):
    doubt = Leases.uncertainty

    def story(site):
        one, two = site.nodes
        wrong = world.wrong
        world.wrong = lambda judge, text: (
            (judge != "exception" and "cannot report its uses" in text) or wrong(judge, text)
        )
        monkeypatch.setattr(Leases, "uncertainty", lambda self: "a disk hangs" if self.held() else doubt(self))
        assert until(lambda: advising(one) and advising(two), 10, every_s=1)
        assert [each["node"] for each in ask(two, "store-rebuild", within_s=60)["unheard"]] == ["node-0"]
        for _ in range(2):
            assert not advising(one) and "a disk hangs" in ask(one, "status")["store"]["detail"]
            sleep(6)
        assert not works(site, "mount", 1)
        monkeypatch.undo()
        assert until(lambda: works(site, "mount", 1, 1), 30, every_s=3)

    after_restore(story)
