# SPDX-License-Identifier: GPL-2.0-or-later
"""The short ways through text give what the plain definition gives."""

from __future__ import annotations

import random
import re

from enforcer.storage.dmtable import split_args
from enforcer.storage.sysfs import escape

BYTES = [bytes([byte]) for byte in range(256)]


def samples(alphabet: bytes) -> list[bytes]:
    """Every byte alone and within a word, and always the same mixtures of the alphabet."""
    chance = random.Random(1)
    mixed = [bytes(chance.choices(alphabet, k=chance.randrange(12))) for _ in range(2000)]
    return [*BYTES, *(b"a" + byte + b"b" for byte in BYTES), *mixed]


def test_escape_keeps_printable_ascii_but_the_percent_sign() -> None:
    for data in samples(b"\0\n\x1f $%&=\\a~\x7f\x80\xff"):
        plain = "".join(chr(byte) if 0x20 <= byte < 0x7F and byte != 0x25 else f"%{byte:02X}" for byte in data)
        assert escape(data) == plain


def test_parameters_are_split_at_the_blanks_of_the_kernel_unless_a_backslash_quotes_them() -> None:
    ascii_only = b"ab8: \t\n\v\f\r\0\x1c\x1f"
    for params in (*samples(ascii_only), *samples(ascii_only + b"\\\\\x85\xa0")):
        words = re.findall(rb"(?s)(?:\\.|[^ \t\n\v\f\r\xa0])+", params)
        assert split_args(params) == [re.sub(rb"(?s)\\(.)", rb"\1", word) for word in words]
