# SPDX-License-Identifier: GPL-2.0-or-later
"""The terms of a boot, as keeper, daemon and commands find them in the run directory."""

import json
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from enforcer import settings
from enforcer.install import cluster_change
from enforcer.keeper import watchdog, watchdog_control
from enforcer.keeper.duties import Keeper
from enforcer.keeper.in_force import KeeperStatePublisher, settle_keeper_terms
from enforcer.model.guarantee import CutReadiness
from enforcer.model.lease import Holder
from enforcer.node import boot_terms, guarantee_offer
from enforcer.node.identity import boot_id, write_session
from enforcer.node.machine import Machine
from enforcer.node.named_lease_file import NamedLeaseEntry, write_named
from enforcer.node.run_files import write_deadline
from enforcer.node.session import SessionFacts
from enforcer.settings import terms as settings_terms
from enforcer.util.errors import EnforcerError

ETCD = 'kind = "etcd"\nendpoints = ["http://127.0.0.1:1"]\n'
WATCHDOG = 'watchdog = "/dev/watchdog7"\n'


class Node:
    def __init__(self, place):
        self.place = place

    def load(self, name="node-1", store=ETCD, lost="", pauses="no"):
        paths = "".join(f'{key} = "{self.place}"\n' for key in ("run_dir", "state_dir", "bpffs"))
        text = (
            f'[node]\nname = "{name}"\n[paths]\n{paths}[store]\n{store}[lost]\nhypervisor_pauses = "{pauses}"\n{lost}'
        )
        (self.place / "enforcer.toml").write_text(text)
        return settings.load(self.place / "enforcer.toml")

    def keeper(self, **file):
        return settle_keeper_terms(self.load(**file), "")

    def daemon(self, **file):
        return boot_terms.settle_daemon_terms(self.load(**file))

    def offers(self):
        write_session(self.place, SessionFacts(1, 1, 30), tiers=settings_terms.read(self.place).lost.max_tiers)
        return guarantee_offer.current_offer(self.place, CutReadiness("")).guarantee

    def lease(self):
        settings_terms.no_lease_marker(self.place, settings_terms.read(self.place).store).unlink()


@pytest.fixture
def node(tmp_path):
    return Node(tmp_path)


def test_under_a_lease_programs_and_commands_keep_name_and_times_but_take_new_endpoints(node):
    first = node.keeper(lost=WATCHDOG)
    node.lease()
    for start in (node.keeper, node.daemon, node.load):
        now = start(name="db", store=ETCD.replace(":1", ":2"))
        assert (now.node, now.lost, now.store.endpoints) == (first.node, first.lost, ("http://127.0.0.1:2",))


@pytest.mark.parametrize("reads", ["keeper", "daemon", "reload"])
@pytest.mark.parametrize(
    ("before", "after", "promised"),
    [
        (WATCHDOG, {}, "none"),
        (WATCHDOG, {"lost": 'cut = "3s"'}, "none"),
        (WATCHDOG, {"lost": WATCHDOG, "pauses": "yes"}, "none"),
        (WATCHDOG, {"lost": WATCHDOG, "pauses": "auto"}, "none"),
        (WATCHDOG, {"lost": WATCHDOG + 'watchdog_timeout = "8s"'}, "watchdog"),
        (WATCHDOG + 'cut = "3s"', {"lost": WATCHDOG}, "watchdog"),
        (WATCHDOG + 'cut = "3s"', {"lost": 'cut = "2s"'}, "cut"),
    ],
)
def test_a_new_lease_promises_what_terms_and_settings_both_allow(node, monkeypatch, reads, before, after, promised):
    monkeypatch.setattr(guarantee_offer, "_cpuinfo", lambda: "flags : hypervisor")
    keeper = Keeper(node.load(lost=before))
    node.lease()
    if reads == "reload":
        node.load(**after)
        keeper.reload()
    else:
        getattr(node, reads)(**after)
    assert node.offers() == promised


@pytest.mark.parametrize(
    ("before", "now", "promised"), [("no", "no", "cut"), ("no", "yes", "none"), ("yes", "auto", "none")]
)
def test_settings_that_name_another_cluster_can_withdraw_a_promise_but_bring_none_back(node, before, now, promised):
    node.keeper(lost='cut = "3s"')
    node.lease()
    node.keeper(lost='cut = "3s"', pauses=before)
    stays = node.keeper(store=ETCD + 'cluster = "other"\n', pauses=now)
    assert (node.offers(), stays.lost.tiers("").cut_s) == (promised, 3)


def test_a_full_run_directory_keeps_a_promise_from_new_leases_only_if_it_is_withdrawn(node, monkeypatch):
    node.keeper(lost='cut = "3s"')
    node.lease()
    for lost, promised in ('cut = "2s"', "cut"), ("", "none"):
        with monkeypatch.context() as patch:
            patch.setattr(boot_terms.atomic_file, "write", Mock(side_effect=OSError(28, "No space left on device")))
            node.daemon(lost=lost)
        assert node.offers() == promised


def test_a_new_ttl_waits_if_the_promised_times_do_not_fit_into_it(node):
    first = node.keeper(lost=WATCHDOG + 'cut = "3s"')
    node.lease()
    assert node.keeper(store=ETCD + 'ttl = "8s"\nrenew = "2s"\n').deadlines() == first.deadlines()


def test_self_fencing_can_be_added_under_leases_that_promise_none(node):
    node.keeper()
    node.lease()
    assert node.keeper(lost='cut = "3s"').lost.cut_s == 3


def test_a_named_lease_keeps_the_terms(node):
    node.keeper(lost='cut = "3s"')
    write_named(node.place, (NamedLeaseEntry("job", 7),))
    assert (node.daemon(name="db").node.name, node.keeper().lost.cut_s) == ("node-1", 3)
    stays = node.keeper(name="db", store=ETCD + 'cluster = "other"\n')
    assert stays.store.cluster != "other" and not stays.change.obstacle


def test_a_node_leaves_sqlite_under_its_leases_but_no_cluster_that_is_not_remembered_yet(node):
    node.daemon(store="")
    node.lease()
    assert node.daemon(name="db").node.name == "db"
    node.lease()
    stays = node.keeper(store="")
    assert stays.store.kind == "etcd" and not stays.change.obstacle


def test_a_host_that_loses_its_name_keeps_that_of_the_terms(node):
    node.daemon()
    assert node.daemon(name="localhost").node.name == "node-1"


@pytest.mark.parametrize(("ends", "nowayout", "kept"), [(False, 0, True), (True, 1, True), (True, 0, False)])
def test_without_a_lease_a_watchdog_is_fed_for_as_long_as_it_runs(node, monkeypatch, ends, nowayout, kept):
    monkeypatch.setattr(watchdog, "open_watchdog", Mock())
    monkeypatch.setattr(watchdog_control, "_WATCHDOGS", node.place)
    (node.place / "watchdog7").mkdir()
    (node.place / "watchdog7/nowayout").write_text(f"{nowayout}\n")
    lost = node.keeper(lost=WATCHDOG).lost
    line = watchdog_control.WatchdogController(lost.watchdog, lost.max_tiers, pins=node.place, run_dir=node.place)
    line._feeder.feed_once()
    if ends:
        line.stop()
    assert bool(node.keeper().lost.watchdog) == kept


@pytest.mark.parametrize("terms", [None, "", "[]", '{"node.name": "x", "lost.cut": "soon"}'])
def test_missing_or_damaged_terms_are_taken_from_what_runs(node, terms):
    """The keeper of 0.4.0 has been restarted under a new host name, and the leases have the daemon's."""
    old = node.load(name="db", lost=WATCHDOG + 'cut = "3s"')
    KeeperStatePublisher(old).start()
    write_deadline(node.place, 1, cut_s=3, watchdog_s=10)
    Machine(Holder("node-1", boot_id(), ""), node.place).record_boot()
    if terms is not None:
        (node.place / settings_terms.FILE).write_text(terms)
    for start in (node.keeper, node.daemon):
        now = start(name="db")
        assert (now.node.name, now.lost) == ("node-1", old.lost)


def test_terms_that_cannot_be_written_do_not_change(node, monkeypatch):
    node.daemon()
    monkeypatch.setattr(boot_terms.atomic_file, "write", Mock(side_effect=OSError(28, "No space left on device")))
    assert node.daemon(name="db").node.name == "node-1"


_VALUES = st.none() | st.booleans() | st.integers() | st.floats() | st.text() | st.lists(st.text(), max_size=2)


@given(st.dictionaries(st.sampled_from(sorted(settings_terms._KEPT)), _VALUES))
def test_any_terms_are_read_or_ignored(tmp_path_factory, told):
    place = tmp_path_factory.mktemp("terms")
    (place / settings_terms.FILE).write_text(json.dumps({"node.name": "node-1"} | told))
    terms = settings_terms.read(place)
    assert terms is None or (terms.node.name and isinstance(terms.lost.cut_s, float))


def test_a_move_to_another_cluster_drops_no_watchdog_that_cannot_be_stopped(node):
    before = node.keeper(lost=WATCHDOG)
    (node.place / settings_terms.WATCHDOG_RUNS).write_text(settings_terms.NOWAYOUT)
    with pytest.raises(EnforcerError, match="nowayout"):
        cluster_change.move(before, node.load(store=ETCD + 'cluster = "other"\n'), None)
    assert cluster_change.move(before, node.load(store=ETCD + 'cluster = "other"\n', lost=WATCHDOG), None) == []
