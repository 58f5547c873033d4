# SPDX-License-Identifier: GPL-2.0-or-later
"""Parse facts from the messages of versions before 0.4.0, which had no keys for them.

The words here are those of the released versions. They stay as they are when today's sentences change.
"""

from __future__ import annotations

import re

_ADOPTED = re.compile(r"(\S+) is re-adopted with token (\d{1,19})")
_CONFLICT = re.compile(r"IN USE ON TWO NODES: (\S+): ")
_BOOTS = re.compile(r"\bboot (\S+(?: and \S+)*) (?:of|is) ")


def adopted_lease(reason: str) -> tuple[str, int] | None:
    """Return the resource and the token of an ``adopt`` note, if it reports a held lease."""
    found = _ADOPTED.fullmatch(reason)
    return (found[1], int(found[2])) if found else None


def conflict(sentence: str) -> tuple[str, str]:
    """Split a conflict's note or warning into its resource and the rest.

    Both are empty for any other sentence.
    """
    found = _CONFLICT.match(sentence)
    return (found[1], sentence[found.end() :]) if found else ("", "")


def fenced_boots(reason: str) -> list[str]:
    """List the boot ids of a note of the kind ``fence-confirm``."""
    found = _BOOTS.search(reason)
    return found[1].split(" and ") if found else []


def reworded(reason: str) -> str:
    """Replace the reason that versions up to 0.5.0 gave for every umount."""
    return "an umount needs no lease" if reason == "an umount is never refused for want of an answer" else reason


def is_for_a_reader(reason: str) -> bool:
    """Return True if a permit was given under a lease in the mode PR."""
    return ", for a reader" in reason


def is_forbidden(reason: str, rule: str) -> bool:
    """Return True if a refusal by the policy is the rule's own verdict."""
    return reason.startswith(f"rule {rule} refuses it")


def is_unresolved(reason: str) -> bool:
    """Return True if the policy refused a device that could not be resolved."""
    return "resolved" in reason


def was_blocked_from_asking(reason: str) -> bool:
    """Return True if a security module kept the caller from asking the daemon."""
    return reason.startswith("SELinux (or another security module) did not let the caller ask")
