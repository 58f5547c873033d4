# SPDX-License-Identifier: GPL-2.0-or-later
"""The command ``sanlock init DEVICE``: format a shared disk as a cluster's record area.

It is run once, on one node. It asks sanlock, not enforcerd, which cannot start with such a store before this is done. A
device that holds anything at all is refused, and so is an area of ours that a host has joined. The cluster's name and
sanlock's io_timeout come from the settings.
"""

from __future__ import annotations

import asyncio
from argparse import Namespace
from pathlib import Path

from enforcer.frontend.output import Output
from enforcer.util.errors import Exit
from enforcer.util.escape import for_terminal


def run(options: Namespace, output: Output) -> int:
    from enforcer.install.pair import links
    from enforcer.settings import load
    from enforcer.stores.sanlock import initialise

    store = load(options.config, as_written=True).store
    asyncio.run(
        initialise.initialise_area(options.device, store.cluster, int(store.io_timeout_s), options.sanlock_socket or "")
    )
    shown = for_terminal(options.device)
    if options.json:
        output.json({"schema": 1, "device": shown, "cluster": store.cluster})
        return Exit.OK
    output.line(f"{shown} holds the leases of the cluster {for_terminal(store.cluster)} now")
    link = links.wwn_link(str(Path(options.device).absolute())) or options.device
    nodes = "every other node" if store.device == link else "every node"
    output.line(f'  on {nodes}: [store] kind = "sanlock", device = "{for_terminal(link)}", and a host_id of its own')
    return Exit.OK
