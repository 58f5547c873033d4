# SPDX-License-Identifier: GPL-2.0-or-later
"""Claims and exports that a look finds beside files that the kernel counts."""

from __future__ import annotations

from pathlib import Path

from lab_node import SECOND, B, Node, run
from lab_reconciling import Round

from enforcer.storage.usage.scan import Usage


def test_an_older_export_keeps_the_lease_after_a_counted_file_is_closed(node: Node, tmp_path: Path) -> None:
    async def scenario() -> None:
        node.used[SECOND] = Usage(export="nvmet as a namespace 1")
        node.count(SECOND, uses=1)
        await Round(node, tmp_path / "seen").go(3)
        node.count(SECOND)
        node.pass_s(10)
        await node.leases.releaser.release_unused()
        assert B in node.store.ours()
        node.used.clear()
        node.pass_s(10)
        await node.leases.releaser.release_unused()
        assert node.store.ours() == {}

    run(scenario())


def test_the_claim_of_a_mount_that_waits_for_its_verdict_is_no_older_use(node: Node, tmp_path: Path) -> None:
    async def scenario() -> None:
        rounds = Round(node, tmp_path / "seen")
        node.used[SECOND] = Usage(claimed=True)
        node.count(SECOND, uses=1, unpermitted=1)
        await rounds.go(3)
        assert node.store.ours() == {} and rounds.notices == []
        node.count(SECOND)  # the caller has gone, so the claim is somebody else's after all
        await rounds.go(2)
        assert B in node.store.ours()

    run(scenario())
