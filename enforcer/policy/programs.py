# SPDX-License-Identifier: GPL-2.0-or-later
"""Notes about programs that rules name and that this node would not run.

They are only notes, because a policy may be written on another machine.
"""

from __future__ import annotations

from collections.abc import Iterable

from enforcer.policy.document import Problem
from enforcer.policy.rules import Policy, Rule


def notes(policy: Policy) -> tuple[Problem, ...]:
    """Return one note for each untrusted program of each rule."""
    named = [(rule, path) for rule in policy.rules for path in dict.fromkeys(_programs(rule))]
    if not named:
        return ()
    from enforcer.linux.processes.trusted_programs import untrusted_reason  # it takes a while to load

    remedy = "Install it on each node, writable for root alone"
    return tuple(
        Problem(rule.file, rule.line, f"rule {rule.id}: {path} {why}, so it is not run here", remedy)
        for rule, path in named
        if (why := untrusted_reason(path))
    )


def _programs(rule: Rule) -> Iterable[str]:
    steps = [words for step in rule.prepare if step.kind == "run" for words in (step.words, step.done, step.undo)]
    return [words[0] for words in (*steps, rule.on_mounted, rule.on_gone) if words]
