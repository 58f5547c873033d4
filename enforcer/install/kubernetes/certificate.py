# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads the user and the groups that Kubernetes sees in a client certificate. The ssl module does not tell them."""

from __future__ import annotations

import base64
import re

_FIRST = re.compile(rb"-----BEGIN CERTIFICATE-----([^-]*)-----END CERTIFICATE-----")
_COMMON_NAME, _ORGANIZATION = b"\x55\x04\x03", b"\x55\x04\x0a"  # 2.5.4.3 and 2.5.4.10


def identity(pem: bytes) -> tuple[str, list[str]]:
    """The common name and the organizations of the first certificate (RFC 5280, 4.1). Raises ValueError."""
    if not (found := _FIRST.search(pem)):
        raise ValueError("no certificate")
    try:
        signed = _inside(_inside(base64.b64decode(found[1]))[0])[0]
        subject = _inside(signed)[5 if signed[0] == 0xA0 else 4]  # the version may be absent
        names = [_inside(name) for several in _inside(subject) for name in _inside(several)]
    except IndexError:
        raise ValueError("a certificate that ends too soon") from None
    users = [value.decode() for kind, value in names if kind == _COMMON_NAME]
    return users[-1] if users else "", [value.decode() for kind, value in names if kind == _ORGANIZATION]


def _inside(der: bytes) -> list[bytes]:
    """The contents of the elements that follow each other in ``der``."""
    found, at = [], 0
    while at < len(der):
        length, at = der[at + 1], at + 2
        if length & 0x80:
            size = length & 0x7F
            length, at = int.from_bytes(der[at : at + size], "big"), at + size
        if at + length > len(der):
            raise IndexError(at)
        found.append(der[at : at + length])
        at += length
    return found
