# SPDX-License-Identifier: GPL-2.0-or-later
"""Names of leases that are for no disk: each is one resource, no two that look alike are two, and none is a LUN's."""

from __future__ import annotations

import unicodedata

import pytest
from hypothesis import given
from hypothesis import strategies as st

from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease_names import MAX_BYTES, name_of, resource_of
from enforcer.storage.identity.names import lun_name
from enforcer.util.errors import UsageError

TYPED = ("vip-web", "cron/backup", "Büro 2", "100%", "../../etc", "a'b\"c;$(d)", "-n", "日本", "x" * MAX_BYTES)


@pytest.mark.parametrize("name", TYPED)
def test_what_people_type_comes_back_from_the_store_as_it_was(name: str) -> None:
    resource = resource_of(name)
    assert name_of(ResourceId.parse(str(resource))) == name
    assert resource.path == () and str(resource).isascii() and not set(str(resource)) & set(" /'\"\\$;")


@given(st.text(min_size=1, max_size=MAX_BYTES))
def test_a_name_is_refused_or_is_one_resource(name: str) -> None:
    try:
        resource = resource_of(name)
    except UsageError as error:
        assert error.hint
    else:
        assert name_of(resource) == unicodedata.normalize("NFC", name)


def test_names_that_look_alike_are_one_lease() -> None:
    assert resource_of("Bu\u0308ro") == resource_of("B\u00fcro")


@pytest.mark.parametrize(
    ("name", "why"),
    [
        ("", "empty"),
        ("  ", "empty"),
        ("vip ", "blank"),
        ("a\nb", "cannot be seen"),
        ("a\u200bb", "cannot be seen"),
        ("\x1b[31m", "cannot be seen"),
        ("a\udcff", "not UTF-8"),
        ("x" * (MAX_BYTES + 1), "65 bytes long, and 64 is the most"),
        ("x" * 4096, "4096 bytes long"),
    ],
)
def test_what_cannot_be_a_name_is_refused_with_the_reason(name: str, why: str) -> None:
    with pytest.raises(UsageError, match=why):
        resource_of(name)


@given(st.text(), st.text())
def test_no_disk_has_the_resource_of_a_name(kind_of_disk: str, serial: str) -> None:
    """Whatever hardware and administrators call a disk: its kind and a dash come first."""
    for kind in ("wwn", "scsi", "given", "node", "drbd"):
        assert name_of(ResourceId(lun_name(kind, kind_of_disk, serial))) is None
