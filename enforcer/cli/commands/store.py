# SPDX-License-Identifier: GPL-2.0-or-later
"""The commands ``store rebuild``, ``store confirm`` and ``store new-session``.

``rebuild`` makes a restored etcd hold what the nodes really use, and lets it grant again. ``confirm`` moves this node
into the cluster that its settings name. ``new-session`` applies a changed ttl.
"""

from __future__ import annotations

import contextlib
from argparse import Namespace

from enforcer.frontend.control_client import ControlClient
from enforcer.frontend.output import Output
from enforcer.util.errors import EnforcerError, Exit
from enforcer.util.json_fields import mappings, number, text, texts

REBUILD_TIMEOUT_S = 5000.0  # it waits for one ttl, whatever that is
MAX_LUNS_SHOWN = 8


def run(options: Namespace, output: Output) -> int:
    if options.action == "confirm":
        from enforcer.cli.setup import confirm_cluster

        return confirm_cluster.run(options, output)
    if options.action == "new-session":
        from enforcer.cli.setup import new_session

        return new_session.run(options, output)
    if not options.json:
        output.line("the nodes have one ttl from the stop to report what they use ...", flush=True)
    data = ControlClient(options.socket, timeout=REBUILD_TIMEOUT_S).ask("store-rebuild", {"force": options.force})
    with contextlib.suppress(EnforcerError):
        ControlClient(options.socket).ask("status")  # its answer waits until this node uses the store again
    if options.json:
        output.json({"schema": 1, **data})
        return Exit.OK
    output.line("the lease store is rebuilt, and grants again")
    for node in mappings(data, "reported"):
        count = number(node, "leases")
        output.line(f"  {text(node, 'node')} has reported {count} lease{'' if count == 1 else 's'}")
    for node in mappings(data, "unheard"):
        name, luns = text(node, "node"), texts(node, "luns")
        more = f" and {len(luns) - MAX_LUNS_SHOWN} more" if len(luns) > MAX_LUNS_SHOWN else ""
        output.line(f"{name} has not reported. Stranded until it does: {', '.join(luns[:MAX_LUNS_SHOWN])}{more}")
        output.advise(f"enforcer fence confirm {name} --boot-id {text(node, 'boot_id')}")
    return Exit.OK
