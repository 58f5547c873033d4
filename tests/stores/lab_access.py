# SPDX-License-Identifier: GPL-2.0-or-later
"""Asking an etcd that may not let us in, as a node does."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator

import pytest
from lab_tls import PASSWORD

from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease import Claim, Denied, Holder, LeaseStatus
from enforcer.settings import StoreSettings
from enforcer.stores.etcd.connection.access import EtcdAccess
from enforcer.stores.etcd.connection.api import Etcd, get_prefix
from enforcer.stores.etcd.session import SessionFacts
from enforcer.util.errors import StoreUnavailable
from tools.rig.stores import make_etcd_store

ROOT = "/enforcer/test/"


@pytest.fixture(autouse=True)
def no_secret_is_logged(caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    """Whatever happens in a test, at the most talkative level."""
    caplog.set_level(1)
    yield
    said = "\n".join(record.getMessage() for when in ("setup", "call") for record in caplog.get_records(when))
    assert PASSWORD not in said
    assert "authorization" not in said.lower()


def refusal(store: StoreSettings, *, hangs_up: bool = False) -> StoreUnavailable:
    """The error of a node that etcd does not let in. It comes soon, and also refuses a device.

    A member that only ``hangs_up`` may be restarting, so the node tries it for its whole budget.
    """
    budget_s = 2.0 if hangs_up else 30.0

    async def ask() -> StoreUnavailable:
        access = EtcdAccess(store)
        begun = time.monotonic()
        with pytest.raises(StoreUnavailable) as told:
            await Etcd(access).read([get_prefix(ROOT)], budget_s=budget_s)
        assert hangs_up or time.monotonic() - begun < budget_s, "a refusal needs no patience"
        me = Holder("n", "b", "s")
        leases = make_etcd_store(access, "test", me, session=lambda: SessionFacts(1, 1, 9), ttl_s=9)
        denied = await leases.acquire(frozenset({Claim(ResourceId("a"))}), {}, budget_s=budget_s)
        assert denied == Denied(LeaseStatus.UNKNOWN, str(told.value), remedy=told.value.hint)
        assert told.value.hint
        assert PASSWORD not in f"{told.value} {told.value.hint} {access!r} {vars(access)}"
        await access.close()
        return told.value

    return asyncio.run(ask())


def lets_in(store: StoreSettings) -> None:
    async def ask() -> None:
        access = EtcdAccess(store)
        await Etcd(access).read([get_prefix(ROOT)], budget_s=30)
        await access.close()

    asyncio.run(ask())
