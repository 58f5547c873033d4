# SPDX-License-Identifier: GPL-2.0-or-later
"""Certificates that are about to expire."""

from datetime import UTC, datetime, timedelta

import pytest
import trustme
from hypothesis import given
from hypothesis import strategies as st

from enforcer.settings import StoreSettings
from enforcer.stores.http import certificates
from enforcer.stores.http.tls import TlsFiles, first_expiry

AUTHORITY = trustme.CA()


def pem(*spans):
    """Certificates that are valid between these days, counted from now."""
    dates = ([datetime.now(UTC) + timedelta(days=days) for days in span] for span in spans)
    return b"".join(AUTHORITY.issue_cert("a", not_before=x, not_after=y).cert_chain_pems[0].bytes() for x, y in dates)


@pytest.mark.parametrize(
    ("key", "name", "spans", "warns"),
    [
        ("cert", "a.pem", [(-300, 29)], True),
        ("cert", "a.pem", [(-300, 31)], False),
        ("cert", "a.pem", [(-6.1, 2.9)], True),
        ("cert", "a.pem", [(-5.9, 3.1)], False),
        ("cert", "a.pem", [(-9, -1)], True),
        ("cert", "a.pem", [(-9, 300), (-900, 9)], True),
        ("cert", "kubelet-client-current.pem", [(-9, 1)], False),
        ("cert", "kubelet-client-current.pem", [(-9.5, 0.5)], True),
        ("ca", "a.pem", [(-900, 9)], True),
        ("ca", "a.pem", [(-900, -9), (-9, 900), (-900, 9)], False),
        ("ca", "a.pem", [(-900, 9), (20, 900)], True),
    ],
)
def test_a_file_is_a_finding_in_its_last_30_days_or_its_last_third(tmp_path, key, name, spans, warns):
    file = tmp_path / name
    file.write_bytes(b"a remark\n" + pem(*spans).replace(b"\n", b"\r\n"))
    assert [each.subject for each in certificates.expiry_findings(StoreSettings(**{key: str(file)}))] == [
        str(file)
    ] * warns


def test_doctor_takes_a_bundle_whose_first_authority_has_expired(tmp_path):
    (tmp_path / "ca.pem").write_bytes(pem((-900, -9), (-9, 900)))
    assert first_expiry(TlsFiles(str(tmp_path / "ca.pem")))[0] > datetime.now(UTC) + timedelta(days=800)


@given(st.integers(28, 300), st.binary(max_size=4))
def test_a_damaged_certificate_does_not_hide_the_next_one(at, damage):
    whole = AUTHORITY.cert_pem.bytes()
    assert (
        certificates.bundle_validity(whole[:at] + damage + whole[at + 4 :] + whole)[1]
        >= certificates.bundle_validity(whole)[1]
    )
