# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads the dates and the subject of certificates, and finds those that expire soon.

The ssl module decodes only a peer's certificate, and only after a successful handshake.
"""

from __future__ import annotations

import binascii
import contextlib
import re
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from itertools import islice
from pathlib import Path

from enforcer.model.findings import Finding, finding
from enforcer.settings import StoreSettings

Validity = tuple[datetime, datetime]
_PEM = re.compile(rb"-----BEGIN CERTIFICATE-----([^-]*)-----END CERTIFICATE-----")
_VERSION, _UTC_TIME = 0xA0, 0x17  # tags of DER
_COMMON_NAME, _ORGANIZATION = b"\x55\x04\x03", b"\x55\x04\x0a"  # 2.5.4.3 and 2.5.4.10
_NOTICE = timedelta(days=30)
_MAX_BYTES = 1 << 20
# The kubelet renews this file by itself, after 70 to 90 % of its life (jitteryDuration in client-go).
_ROTATED = "kubelet-client-current.pem"


def expiry_findings(store: StoreSettings) -> Iterator[Finding]:
    """Yield a finding for each certificate file of the store that expires soon.

    A file that cannot be read makes the store itself fail.
    """
    for path, read in ((store.ca, bundle_validity), (store.cert, chain_validity)):
        span = None
        with contextlib.suppress(OSError), Path(path).open("rb") as file:
            span = read(file.read(_MAX_BYTES))
        if span is None:
            continue
        if read is bundle_validity:
            yield from warn_if_expiring(path, f"the authority in {path}", span, "add the next authority to that file")
        elif Path(path).name == _ROTATED:
            yield from warn_if_expiring(
                path, path, span, "see why the kubelet does not renew it: kubectl get csr", part=12
            )
        else:
            remedy = "put a renewed certificate and its key in place; no restart is needed"
            yield from warn_if_expiring(path, f"the certificate {path}", span, remedy)


def warn_if_expiring(subject: str, name: str, span: Validity, remedy: str, *, part: int = 3) -> Iterator[Finding]:
    """Yield a finding in the last 30 days, or in the last ``part`` of the life if that is shorter."""
    begin, end = span
    left = end - datetime.now(UTC)
    if left <= min(_NOTICE, (end - begin) / part):
        message = f"{name} {'expires' if left > timedelta() else 'expired'} on {end:%Y-%m-%d %H:%M} UTC"
        yield finding("certificate-expires", subject, message, remedy)


def bundle_validity(pem: bytes) -> Validity | None:
    """Return the validity of the longest-lasting authority, preferably one that is valid now.

    One authority is enough.
    """
    now = datetime.now(UTC)
    return max(_validities(pem), key=lambda span: (span[0] <= now < span[1], span[1]), default=None)


def chain_validity(pem: bytes) -> Validity | None:
    """Return the validity of the certificate that expires first.

    An expired intermediate one is ignored, because it may be a left-over.
    """
    spans = [*_validities(pem)]
    needed = [*spans[:1], *(span for span in spans[1:] if span[1] > datetime.now(UTC))]
    return min(needed, key=lambda span: span[1], default=None)


def _validities(pem: bytes) -> Iterator[Validity]:
    for text in _PEM.findall(pem):
        with contextlib.suppress(ValueError):
            yield validity(binascii.a2b_base64(text))


def validity(der: bytes) -> Validity:
    """Return notBefore and notAfter of a certificate. Raises ValueError."""
    dates, _ = _validity_and_subject(der)
    begin, end = (_parse_time(tag, text) for tag, text in _elements(dates))
    return begin, end


def identity(pem: bytes) -> tuple[str, list[str]]:
    """Return the common name and the organizations of the first certificate. Raises ValueError.

    Kubernetes takes them for the user and the groups.
    """
    if not (found := _PEM.search(pem)):
        raise ValueError("no certificate")
    _, subject = _validity_and_subject(binascii.a2b_base64(found[1]))
    names = [_elements(name) for _, several in _elements(subject) for _, name in _elements(several)]
    values = [(kind, value) for (_, kind), (_, value) in names]
    users = [value.decode() for kind, value in values if kind == _COMMON_NAME]
    return users[-1] if users else "", [value.decode() for kind, value in values if kind == _ORGANIZATION]


def _validity_and_subject(der: bytes) -> tuple[bytes, bytes]:
    """Return the contents of these two fields of a certificate (RFC 5280, 4.1). Raises ValueError."""
    for _ in ("Certificate", "TBSCertificate"):
        ((_, der),) = islice(_elements(der), 1)
    fields = (content for tag, content in _elements(der) if tag != _VERSION)  # the version may be absent
    dates, subject = islice(fields, 3, 5)  # after serialNumber, signature and issuer
    return dates, subject


def _elements(der: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the tag and the content of each element in a row of them. Raises ValueError."""
    at = 0
    while at < len(der):
        (tag, length), at = der[at : at + 2], at + 2
        if length & 0x80:
            size = length & 0x7F
            length, at = int.from_bytes(der[at : at + size], "big"), at + size
        if at + length > len(der):
            raise ValueError("a certificate that ends too soon")
        yield tag, der[at : at + length]
        at += length


def _parse_time(tag: int, text: bytes) -> datetime:
    if tag == _UTC_TIME:  # its years are 1950 to 2049, unlike those of strptime's %y
        text = (b"19" if text >= b"50" else b"20") + text
    return datetime.strptime(text.decode("ascii"), "%Y%m%d%H%M%SZ").replace(tzinfo=UTC)
