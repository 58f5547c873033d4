# SPDX-License-Identifier: GPL-2.0-or-later
"""LUNs come, are used on both nodes, and go. Only the tables that must remember them grow."""

from collections import Counter
from dataclasses import is_dataclass
from gc import collect, get_objects, unfreeze  # the simulation replaces the module's functions

from lab_claims import attach, mount
from lab_site import check, end

from enforcer.daemon.devices import gone_luns
from tools.simulation.scheduler import sleep
from tools.simulation.storage import Lun

LUNS = 3
MAY_GROW = {
    # The last grant of each LUN, as the store has it. A missing one would mean a restored store.
    *("_RecordDecoder._found", "_RecordDecoder._pairs", "CacheInvalidator._last_tokens", "Holdings._highest_tokens"),
    # Another node has listed the LUN, so it never counts as private.
    *("LocalLeases._reported", "DiskClaimer._claims", "ClaimFile._written", "ClaimFile.maybe_on_disk"),
    # This boot has reserved it.
    *("ReservedLuns._recorded", "KeyNotes._written"),
    *("MobilityScanner.found", "DiskClaimer._settled_for"),  # the next scan replaces them
    # These have a limit, which so few LUNs do not reach.
    *("DefaultWait._refused", "UnleasedWriters._history"),
}


def entries(value, depth=3):
    if not depth or not isinstance(value, (dict, set, frozenset, list, tuple)):
        return 0
    return sum(1 + entries(each, depth - 1) for each in (value.values() if isinstance(value, dict) else value))


def tables():
    """Count the entries in each attribute of the product's parts. A value that is kept is an entry of one."""
    unfreeze()
    collect()
    found = Counter()
    for each in get_objects():
        if str(type(each).__module__).startswith("enforcer.") and not is_dataclass(each):
            for name, value in getattr(each, "__dict__", {}).items():
                found[f"{type(each).__name__}.{name}"] += entries(value)
    return found


def test_the_daemon_forgets_a_lun_that_has_gone(monkeypatch):
    monkeypatch.setattr(gone_luns, "GONE_S", 1)

    def come_and_go(site, numbers):
        disks = [[attach(node, lun, by_fc=True) for node in site.nodes] for lun in map(Lun, numbers)]
        for number in range(len(site.nodes)):
            sleep(4)
            uses = [mount(site, number, each[number]) for each in disks]
            sleep(1)
            for use in uses:
                end(use)
        sleep(4)
        for pair in disks:
            for node, disk in zip(site.nodes, pair, strict=True):
                node.boot.kernel.block.remove(disk)
        sleep(16)
        return tables()

    def story(site):
        before = come_and_go(site, range(10, 10 + LUNS))
        assert MAY_GROW.issubset(before), MAY_GROW.difference(before)
        grown = come_and_go(site, range(20, 20 + LUNS)) - before
        leaks = {name: more for name, more in grown.items() if more >= LUNS and name not in MAY_GROW}
        assert not leaks, str(leaks)

    check(story, takeover="reserve")
