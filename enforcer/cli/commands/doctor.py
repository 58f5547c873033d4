# SPDX-License-Identifier: GPL-2.0-or-later
"""The command ``doctor``: check the prerequisites of enforcement, and show the remedies."""

from __future__ import annotations

from argparse import Namespace
from dataclasses import asdict, replace

from enforcer.cli.doctor import disk_checks, node_checks
from enforcer.cli.views import finding_lines
from enforcer.frontend.control_client import ControlClient
from enforcer.frontend.output import Output
from enforcer.health import answers
from enforcer.model.findings import Finding
from enforcer.util.errors import EnforcerError, Exit, Hint, PrerequisiteMissing

_SEE_TABLE = "fix what the table names"
_DOCTOR_CODES = ("store-unreachable", "protection-gap")  # the codes whose remedy is this command


def run(options: Namespace, output: Output) -> int:
    try:
        from enforcer.kernel import trial
        from enforcer.kernel.prerequisites import check
    except ImportError as error:
        raise PrerequisiteMissing(
            f"the checks of the kernel part cannot be loaded: {error}", hint="reinstall mount-enforcer"
        ) from error
    found = list(check())
    found += trial.check(found)
    ok = all(item.ok for item in found)
    checks = [
        node_checks.DoctorCheck("protection", True, gap, trial.GAP_REMEDY) for gap in trial.protection_gaps(found)
    ]
    checks += node_checks.check(options.config, ControlClient(options.socket))
    checks += disk_checks.check(options.config, options.socket)
    wrong = [each for each in checks if not each.ok]
    findings = _findings(ControlClient(options.socket))
    if options.json:
        keys = ("name", "ok", "sentence", "remedy", "commands")
        items = [{key: getattr(item, key) for key in keys} for item in found]
        details = {"checks": [*map(asdict, checks)], "findings": [each.as_json() for each in findings]}
        output.json({"schema": 1, "ok": ok, "prerequisites": items, **details})
    else:
        from enforcer.cli.views import render

        rows = [("ok" if item.ok else "MISSING", item.name, item.sentence) for item in found]
        rows += [(_verdict(each), each.name, each.sentence) for each in checks]
        styles = {"ok": "green", "WARNING": "yellow", "WRONG": "bold red", "MISSING": "bold red"}
        output.draw(render.plain_table(("", "prerequisite", "what was found"), rows, styles))
        for item in found:
            if not item.ok and item.remedy:
                output.draw(render.cell(f"! {item.name}: {item.remedy}", "bold yellow"))
                if item.commands:  # not drawn, because a folded command cannot be pasted
                    output.line("\n    ".join(("  The commands for it, as root:", *item.commands)), flush=True)
        remedies = dict.fromkeys(f"! {each.name}: {_local_remedy(each.remedy)}" for each in checks if each.remedy)
        output.draw(*(render.cell(each, "bold yellow") for each in remedies))
        output.draw(
            *(
                render.cell(message, style, 4096)
                for message, style in finding_lines.lines(_findings_not_in_table(checks, findings))
            )
        )
        but = f", once you have fixed the {' and the '.join(each.name for each in wrong)}" if wrong else ""
        output.line(f"this machine can enforce{but}" if ok else "this machine cannot enforce")
    if not ok:
        return Exit.NOT_INSTALLED
    return Exit.NOT_CONFIGURED if wrong and options.strict else Exit.OK


def _findings(client: ControlClient) -> list[Finding]:
    """Ask the daemon. This command is also for a node where none runs yet."""
    try:
        return answers.findings(client.ask("status"))
    except EnforcerError:
        return []


def _findings_not_in_table(checks: list[node_checks.DoctorCheck], findings: list[Finding]) -> list[Finding]:
    """Leave out the findings that the table has."""
    shown = {each.sentence for each in checks}
    left = (each for each in findings if each.message not in shown)
    return [replace(each, remedy=_SEE_TABLE) if each.code in _DOCTOR_CODES else each for each in left]


def _local_remedy(remedy: str) -> str:
    return _SEE_TABLE if remedy is Hint.DOCTOR else remedy


def _verdict(check: node_checks.DoctorCheck) -> str:
    return "WRONG" if not check.ok else "WARNING" if check.remedy else "ok"
