# SPDX-License-Identifier: GPL-2.0-or-later
"""Keeps the records of older versions out of Velero's backups.

``objects.py`` labels each record that it writes.

Velero creates each object of a backup that is missing. That would bring back a released lease, a retired node or an
ended stop. Records of departed nodes and of unmounted disks may never be written again, so each daemon labels all that
lack the label, once after its start. Older versions keep a label that they do not know.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from enforcer.stores.kubernetes.connection.api import ROOT, KubernetesApi
from enforcer.stores.kubernetes.objects import NO_BACKUP
from enforcer.util.errors import StoreUnavailable

RETRY_S = 60.0
_KINDS = ("storestates", "nodesessions", "nodedisks", "diskleases")
# Another daemon, or the record's own node, has been quicker. Or an older manifest forbids it for another's NodeDisk.
_IGNORED_REFUSALS = ("Conflict", "NotFound", "Invalid")


async def exclude_all(api: KubernetesApi) -> None:
    """Label the records that lack the label, and change nothing else. Raises StoreUnavailable."""
    for kind in _KINDS:
        found = await api.items(f"{ROOT}/{kind}", {"labelSelector": f"!{NO_BACKUP}"}, since=0)
        # A node deletes its free DiskLeases in the order of their versions, so that order must stay.
        for record in sorted(found, key=lambda each: int(each["metadata"]["resourceVersion"])):
            metadata = record["metadata"]
            metadata |= {"labels": (metadata.get("labels") or {}) | {NO_BACKUP: "true"}, "managedFields": [{}]}
            await api.send("PUT", f"{ROOT}/{kind}/{metadata['name']}", record, otherwise=_IGNORED_REFUSALS)


async def run(api: KubernetesApi) -> None:
    """Retry the labelling until it has succeeded once, and then wait to be cancelled.

    The rounds report a store that is away.
    """
    while True:
        with suppress(StoreUnavailable):
            await exclude_all(api)
            await asyncio.Event().wait()
        await asyncio.sleep(RETRY_S)
