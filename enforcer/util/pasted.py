# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds and names the characters that a web page or a word processor puts in place of plain ones."""

from __future__ import annotations

import re

_SPACES = r"\x85\xa0\udca0\u1680\u2000-\u200a\u2028\u2029\u202f\u205f\u3000"  # udca0: the byte of Latin-1
_UNSEEN = r"\xad\u180e\u200b\u2060-\u2064\ufeff"
_OF_SCRIPTS = r"\u200c-\u200f\u202a-\u202e\u2066-\u2069"  # unseen too, but some languages need them within a name
QUOTES = r"\xab\xbb\u2018-\u201f\u2032\u2033"
_DASHES = r"\u2010-\u2015\u2212"
_PLAIN = {_SPACES: " ", _UNSEEN + _OF_SCRIPTS: "", QUOTES: '"', _DASHES: "-"}
_REMEDIES = {" ": "delete it, or type a plain space", "": "delete it", '"': "type a plain quote", "-": "type a plain -"}
_NAMES = {"\udca0": "no-break space of Latin-1 (byte A0)", "\r": "carriage return (U+000D)"}
ANY = f"[{''.join(_PLAIN)}]"
_STRAY = rf"\A{ANY}|[{_UNSEEN}]|[{_SPACES}{_OF_SCRIPTS}]\Z"


def first(text: str) -> str:
    """The first such character, or ""."""
    return _search(ANY, text)


def stray(name: str) -> str:
    """The same for a name in which they can be meant, such as a path. Those at its edges, or without width, are not."""
    return _search(_STRAY, name)


def _search(pattern: str, text: str) -> str:
    found = None if text.isascii() else re.search(pattern, text)
    return found[0] if found else ""


def plain(text: str) -> str:
    """The text as it looks."""
    for kind, meant in _PLAIN.items():
        text = re.sub(f"[{kind}]", meant, text)
    return text


def named(character: str) -> str:
    """Its name in a sentence, such as "a no-break space (U+00A0)"."""
    import unicodedata

    name = (
        _NAMES.get(character) or f"{unicodedata.name(character, 'control character').lower()} (U+{ord(character):04X})"
    )
    return f"{'an' if name[0] in 'aeio' else 'a'} {name}"


def remedy(character: str) -> str:
    return _REMEDIES.get(plain(character), _REMEDIES[""])


def outside_comments(text: str) -> tuple[int, str] | None:
    """The first one in YAML or a shell's file, after the number of its line."""
    for number, line in enumerate(text.split("\n"), 1):
        if character := first(re.sub(r"(^|[ \t])#.*", "", line)):
            return number, character
    return None
