# SPDX-License-Identifier: GPL-2.0-or-later
"""The command ``config check [FILE]``: read the settings as the daemons would, and start nothing."""

from __future__ import annotations

from argparse import Namespace
from dataclasses import asdict
from pathlib import Path

from enforcer import settings
from enforcer.frontend.output import Output
from enforcer.policy.document import LocatedErrors
from enforcer.settings import membership
from enforcer.util.errors import Exit
from enforcer.util.escape import for_terminal


def run(options: Namespace, output: Output) -> int:
    problems: list[dict[str, object]] = []
    lines: list[str] = []
    found = None
    try:
        found = settings.load(options.file or options.config, as_written=True)
    except LocatedErrors as error:
        lines = [str(problem) for problem in error.problems]
        problems = [*map(asdict, error.problems)]
    warnings = membership.apply_membership(found).warnings if found else ()
    lines += [f"warning: {each}" for each in warnings]
    if options.json:
        values = found.as_dict() if found else {}
        messages = {"errors": problems, "warnings": [*map(asdict, warnings)]}
        output.json({"schema": 1, "ok": not problems, **messages, "settings": values})
        return Exit.NOT_CONFIGURED if problems else Exit.OK
    for line in lines:
        output.line(for_terminal(line, 2048))
    if found is not None:
        where = found.file or f"{settings.DEFAULT_PATH} is not there: the defaults"
        named_cluster = found.store.kind is not settings.StoreKind.KUBERNETES  # that store ignores the name
        store = f"store {found.store.kind}" + (f", cluster {found.store.cluster}" if named_cluster else "")
        output.line(for_terminal(f"{where}: in order; node {found.node.name}, {store}", 1024))
        for key in ("ca", "cert", "key", "password_file", "token_file", "exec_file"):
            named = getattr(found.store, key)
            if named and not Path(named).exists():
                output.line(for_terminal(f"warning: [store] {key} names {named}, which is not on this machine", 1024))
    return Exit.NOT_CONFIGURED if problems else Exit.OK
