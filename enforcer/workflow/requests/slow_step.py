# SPDX-License-Identifier: GPL-2.0-or-later
"""The verdict of a slow request names the step that took longest."""

from __future__ import annotations

from dataclasses import replace

from enforcer.model.intent import Effect, Source, Verdict
from enforcer.workflow.requests.request import Request

_SLOW_NS = 1_000_000_000  # the record of a quicker request names no step


def with_step(request: Request, verdict: Verdict) -> Verdict:
    """Add the longest step so far, if the request is slow.

    Most waits end shortly before the deadline, with a refusal of their own. That may blame a step that had no time
    left. So each refusal after half of the deadline names the step, unless it tells of a holder or of its
    preparation.
    """
    if request.steps is None:
        return verdict
    took_ns = request.steps.took_ns()
    late = 2 * took_ns >= request.deadline_ns - request.entry.asked_ns
    if not late and took_ns < _SLOW_NS and verdict.source is not Source.DEADLINE:
        return verdict
    waited = request.steps.longest()
    reason = verdict.reason
    told = verdict.blocking or verdict.source is Source.PREPARE
    if verdict.source is Source.DEADLINE:
        reason = f"{reason}: {waited}"
    elif late and verdict.effect is not Effect.PERMIT and not told and not verdict.self_test:
        reason = f"{reason}; {waited}"
    return replace(verdict, reason=reason, waited=waited)
