# SPDX-License-Identifier: GPL-2.0-or-later
"""Another node hears why a lease is kept without a use."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st
from lab_node import OTHER, A

from enforcer.model.disks import disk_facts
from enforcer.model.lease import HeldLease, Liveness


def test_a_refusal_has_the_reason_of_this_very_lease_while_its_holder_lives(node):
    old, lease = node.store.hold(A), node.store.hold(A)
    kept = node.leases.kept
    kept.published_by = {OTHER.node: {f"{lease.token}:{A}": "sdb is \x1b[2Jdown"}}
    said = kept.explain("held", [HeldLease(lease, Liveness.LIVE)])
    assert said.startswith("held; node-2 keeps wwn-a without a use: sdb is ") and "\x1b" not in said
    assert kept.explain("held", [HeldLease(old, Liveness.LIVE)]) == "held"
    assert kept.explain("held", [HeldLease(lease, Liveness.SILENT)]) == "held"


@given(st.text(max_size=400))
def test_a_reason_is_published_as_one_short_line_and_names_no_lun(why):
    entries = disk_facts.PublishedFacts(frozenset({"wwn-a"}), kept={"7:wwn-a/p1": why}).entries()
    heard = disk_facts.read(entries)
    assert heard.luns == {"wwn-a"} and list(heard.kept) == ["7:wwn-a/p1"]
    assert all(entry.isprintable() and len(entry) < 256 for entry in entries)
    assert heard.kept["7:wwn-a/p1"] == why[:200] or not why.isprintable()


def test_a_node_of_version_0_2_takes_no_reason_for_a_lun():
    """That version drops the entries with these prefixes, and descriptions whose size is no number."""
    dropped = ("about-names:", "about-former:", "about-disk:", "about-version:", "about-old-map:")
    entries = disk_facts.PublishedFacts(frozenset({"wwn-a"}), kept={"7:wwn-a": "sdb: down"}).entries()
    assert {entry for entry in entries if not entry.startswith(dropped)} == {"wwn-a"}
    assert not disk_facts.read(entries).disks
