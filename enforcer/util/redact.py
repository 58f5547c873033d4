# SPDX-License-Identifier: GPL-2.0-or-later
"""Redact commands and sources to the part that cannot hold a password, which any reader may see."""

from __future__ import annotations

import re

LEFT_OUT = "[left out]"
_SCHEME = re.compile(r"(?:[\w+.#-]+:)?//")
_NO_PORT = re.compile(r"^([^/:\[]*:)(?!\d+\b|/|$).*", re.DOTALL)
_QUERY = re.compile(r"(\?).+", re.DOTALL)
_OPTIONS = re.compile(r"([,;])[\w-]+=.*", re.DOTALL)


def only_program(word: str) -> str:
    """Return a command's first word, without arguments that were written into it by mistake."""
    return re.sub(r"(?s)(?<=\S)\s.*", f" {LEFT_OUT}", word)


def without_login(source: str, *, cut: bool = False) -> str:
    """Return the source of a mount without user part, query and options. ``cut``: its end is missing.

    A user's name and a password may hold any character, so the user part ends at the last ``@``.
    """
    scheme = found[0] if (found := _SCHEME.match(source)) else ""
    if not scheme and (source.startswith("/") or ":" not in source):
        return source
    if cut:
        return scheme + LEFT_OUT
    user, at, place = source.removeprefix(scheme).rpartition("@")
    if _QUERY.search(user) or _OPTIONS.search(user):  # the @ may stand in a value, and then the rest is no host
        return scheme + LEFT_OUT
    if at and (scheme or ":" in user):
        user = LEFT_OUT
    if scheme:
        place = _QUERY.sub(rf"\1{LEFT_OUT}", _NO_PORT.sub(rf"\1{LEFT_OUT}", place))
    return scheme + user + at + _OPTIONS.sub(rf"\1{LEFT_OUT}", place)
