# SPDX-License-Identifier: GPL-2.0-or-later
"""Make what 0.5.0 writes, with that version itself, and keep its answers to released_program_0_5.py.

    mkdir /tmp/released && git archive 1248b786 | tar x -C /tmp/released
    PYTHONPATH=/tmp/released .venv/bin/python tests/unit/released/make_samples_0_5.py /tmp/released

The settings in samples/0.5.0/ are input. The rest is made anew. That needs etcd, sanlock, clang and the lab's
Kubernetes.
"""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import Mock, patch

import make_samples_0_4 as fifth  # first, because it puts the labs of the released version on the path

# isort: split
import make_samples as first
import make_samples_0_2b as third
import released_program_0_5 as program
from lab_cluster import Cluster, Node

from enforcer.cluster import _settling
from enforcer.install import _leaving, _removal, _sanlock_name
from enforcer.keeper import watchdog_hold
from enforcer.model import node_state
from enforcer.model.disk_facts import UnleasedUse
from enforcer.model.resource import ResourceId
from enforcer.settings import _terms, load

_PLACE = first.SAMPLES / program.PLACE
_NODE = _PLACE / "node"  # the run and state directories of one node


def _write_files() -> None:
    """Write the terms of a node without a lease, the note of a watchdog that cannot stop, and sanlock's drop-in."""
    run = _NODE / "run"
    written = load(_PLACE / "settings/eviction.toml", as_written=True)
    _settling.for_daemon(replace(written, paths=replace(written.paths, run_dir=str(run))))
    with patch.object(watchdog_hold, "watchdog"), patch.object(watchdog_hold, "_has_nowayout", return_value=True):
        watchdog_hold.Lifeline._open(Mock(_runs=run / _terms.WATCHDOG_RUNS), written.lost.watchdog, 12, idle=False)
    with patch("sys.executable", "/usr/bin/python3"):
        lines = _sanlock_name.drop_in("ExecStart=/usr/sbin/sanlock daemon")
    (_NODE / program.DROP_IN).write_text("\n".join([*lines, ""]))


async def _added(cluster: Cluster, one: Node, two: Node) -> None:
    """Write what 0.4.0 wrote, a node with uses without a lease, one that has removed the package, and one that left."""
    await fifth._added(cluster, one, two)
    published = replace(third._PUBLISHED, version=program.VERSION, unleased=frozenset())
    names = published.luns | published.former
    uses = {UnleasedUse(ResourceId.parse(f"{lun}/p1"), lun == program.USED[0]) for lun in program.USED}
    using = replace(
        published, host="host-2", system_id="lvm-2", unleased=frozenset({"wwn-0x5000c500c"}), uses=frozenset(uses)
    )
    states = [node_state.write(node_state.NodeState(node.holder.boot_id), names) for node in (one, two)]
    entries = replace(published, state=states[0]).entries()
    await one.store.publish(_removal._removed(one.holder, one.holder, entries), "ab" * 32)
    await two.store.publish(replace(using, state=states[1]).entries(), "ab" * 32)
    await cluster.nodes[2].store.publish(_leaving._marked(published.entries()), "ab" * 32)


if __name__ == "__main__":
    fifth.make(program, _write_files, _added, third._ARCHIVES)
