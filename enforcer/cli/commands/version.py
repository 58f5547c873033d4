# SPDX-License-Identifier: GPL-2.0-or-later
"""The command ``version``: print the version."""

from __future__ import annotations

import os
from argparse import Namespace

import enforcer
from enforcer.frontend.output import Output
from enforcer.util.errors import Exit


def run(options: Namespace, output: Output) -> int:
    if options.json:
        import platform

        from enforcer.audit.read.view import SCHEMA as AUDIT_SCHEMA
        from enforcer.frontend.control_client import SCHEMA as CONTROL_SCHEMA

        output.json(
            {
                "schema": 1,
                "version": enforcer.__version__,
                "audit_schema": AUDIT_SCHEMA,
                "control_schema": CONTROL_SCHEMA,
                "python": platform.python_version(),
                "kernel": platform.release(),
            }
        )
    else:
        output.line(f"enforcer {enforcer.__version__} (Linux {os.uname().release})")
    return Exit.OK
