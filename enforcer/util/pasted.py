# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds and names the characters that a web page or a word processor puts in place of plain ones."""

from __future__ import annotations

import re

_SPACES = r"\x85\xa0\udca0\u1680\u2000-\u200a\u2028\u2029\u202f\u205f\u3000"  # udca0: the byte of Latin-1
_INVISIBLE = r"\xad\u180e\u200b\u2060-\u2064\ufeff"
_SCRIPT_CONTROLS = r"\u200c-\u200f\u202a-\u202e\u2066-\u2069"  # unseen too, but some languages need them within a name
QUOTES = r"\xab\xbb\u2018-\u201f\u2032\u2033"
_DASHES = r"\u2010-\u2015\u2212"
_PLAIN = {_SPACES: " ", _INVISIBLE + _SCRIPT_CONTROLS: "", QUOTES: '"', _DASHES: "-"}
_REMEDIES = {" ": "delete it, or type a plain space", "": "delete it", '"': "type a plain quote", "-": "type a plain -"}
_NAMES = {"\udca0": "no-break space of Latin-1 (byte A0)", "\r": "carriage return (U+000D)"}
ANY = f"[{''.join(_PLAIN)}]"
_STRAY = rf"\A{ANY}|[{_INVISIBLE}]|[{_SPACES}{_SCRIPT_CONTROLS}]\Z"


def find_first(text: str) -> str:
    """Return the first such character, or ""."""
    return _search(ANY, text)


def find_stray(name: str) -> str:
    """Return the first such character that cannot be intended in a name such as a path, or "".

    Those at its edges, or without width, are not intended.
    """
    return _search(_STRAY, name)


def _search(pattern: str, text: str) -> str:
    found = None if text.isascii() else re.search(pattern, text)
    return found[0] if found else ""


def to_plain(text: str) -> str:
    """Replace such characters by the plain ones that they look like."""
    for kind, meant in _PLAIN.items():
        text = re.sub(f"[{kind}]", meant, text)
    return text


def describe_character(character: str) -> str:
    """Name a character for a sentence, such as "a no-break space (U+00A0)"."""
    import unicodedata

    name = (
        _NAMES.get(character) or f"{unicodedata.name(character, 'control character').lower()} (U+{ord(character):04X})"
    )
    return f"{'an' if name[0] in 'aeio' else 'a'} {name}"


def remedy(character: str) -> str:
    return _REMEDIES.get(to_plain(character), _REMEDIES[""])


def find_outside_comments(text: str) -> tuple[int, str] | None:
    """Return the line number and the first such character outside the comments of YAML or shell."""
    for number, line in enumerate(text.split("\n"), 1):
        if character := find_first(re.sub(r"(^|[ \t])#.*", "", line)):
            return number, character
    return None
