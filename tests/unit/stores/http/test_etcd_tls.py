# SPDX-License-Identifier: GPL-2.0-or-later
"""What is read from certificates."""

from __future__ import annotations

import ssl
from datetime import UTC, datetime, timedelta
from pathlib import Path

import trustme

from enforcer.stores.http.certificates import validity


def test_the_dates_of_certificates_are_read(tmp_path: Path) -> None:
    now = datetime.now(UTC).replace(microsecond=0)
    for begin, end in ((now - timedelta(days=30), now + timedelta(days=1)), (now, now + timedelta(days=365 * 40))):
        leaf = trustme.CA().issue_cert("a.example", not_before=begin, not_after=end)
        der = ssl.PEM_cert_to_DER_cert(leaf.cert_chain_pems[0].bytes().decode())
        assert validity(der) == (begin, end), "UTCTime, and GeneralizedTime from 2050 on"


def test_a_year_of_two_digits_lies_between_1950_and_2049() -> None:
    span = datetime(1950, 1, 1, tzinfo=UTC), datetime(2049, 12, 31, tzinfo=UTC)
    leaf = trustme.CA().issue_cert("a.example", not_before=span[0], not_after=span[1])
    assert validity(ssl.PEM_cert_to_DER_cert(leaf.cert_chain_pems[0].bytes().decode())) == span
