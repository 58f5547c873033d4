# SPDX-License-Identifier: GPL-2.0-or-later
"""Opens the lease store for a short command that takes no lease."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

from enforcer.daemon.config.backends import GuaranteeSource, make_access, make_store
from enforcer.model.lease import Holder
from enforcer.node.identity import read_session
from enforcer.settings import Settings
from enforcer.stores.etcd.connection.access import EtcdAccess
from enforcer.stores.etcd.store import EtcdStore
from enforcer.stores.etcd.verifying_client import VerifyingClient
from enforcer.stores.interface import LeaseStore
from enforcer.stores.sanlock.store import SanlockStore


@contextlib.asynccontextmanager
async def open_temporarily(settings: Settings, me: Holder) -> AsyncIterator[LeaseStore | None]:
    """Yield the open store, or None if this node is not in sanlock's lock space.

    Raises EnforcerError, OSError.
    """
    access, paths, cluster = make_access(settings), settings.paths, settings.store.cluster
    guarantees = GuaranteeSource(sources=None)
    store: LeaseStore
    if isinstance(access, EtcdAccess):  # after a rebuild, the daemon's store answers only once its process has reported
        same, run_dir = VerifyingClient(access, Path(paths.state_dir), cluster, me.node), Path(paths.run_dir)
        store = EtcdStore(
            same,
            cluster,
            me,
            session=lambda: read_session(run_dir)[0],
            ttl_s=settings.store.ttl_s,
            guarantee=guarantees.guarantee_for,
            arm=guarantees.arm,
        )
    else:
        store = make_store(settings, me, access, guarantees)
    try:
        if isinstance(store, SanlockStore):
            yield store if await store.open_if_joined() else None
        else:
            await store.open()
            yield store
    finally:
        await store.close()
