# SPDX-License-Identifier: GPL-2.0-or-later
"""The label of a Node whose gate is in force.

A kubelet may set it on its own Node: it lies outside kubernetes.io.
"""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import Collection

from enforcer.settings import StoreSettings
from enforcer.stores.kubernetes.connection.api import GROUP, Json, KubernetesApi
from enforcer.stores.kubernetes.nodes.node_info import node_info
from enforcer.stores.kubernetes.objects import decoding
from enforcer.stores.kubernetes.sessions import node_path
from enforcer.util.errors import EnforcerError
from enforcer.util.escape import for_terminal

LABEL = f"{GROUP}/enforcing"
TIMEOUT_S = 15.0  # for a removal, with the run of an exec plug-in


async def set_label(api: KubernetesApi, node: str, *, enforcing: bool, boot_ids: Collection[str] = ()) -> bool:
    """Write the label, unless it is right. False if there is no such Node. Raises StoreUnavailable.

    With ``boot_ids``, a Node that has none of them counts as missing: it may be that of another machine.
    """
    found = await api.get(node_path(node))
    if found is None or (boot_ids and node_info(node, found).boot_id not in boot_ids):
        return False
    wanted = "true" if enforcing else None
    metadata: Json = {"labels": {LABEL: wanted}}
    with decoding("Node", node):
        if (found["metadata"].get("labels") or {}).get(LABEL) == wanted:
            return True
        if boot_ids:
            metadata["resourceVersion"] = found["metadata"]["resourceVersion"]
    patch = {"metadata": metadata}
    return await api.send("PATCH", node_path(node), patch, otherwise=("NotFound", "Conflict")) is not None


async def remove_label(api: KubernetesApi, node: str) -> str:
    """Remove the label. Returns "", or a sentence with the command that does it. Raises nothing."""
    try:
        async with asyncio.timeout(TIMEOUT_S):
            await api.authenticate()
            await set_label(api, node, enforcing=False)
    except (EnforcerError, TimeoutError) as error:
        return manual_removal_advice(node, str(error) or "the API server did not answer")
    return ""


def remove_label_blocking(store: StoreSettings, node: str) -> str:
    """Run :func:`remove_label` for a program without an event loop."""

    async def run() -> str:
        try:
            api = KubernetesApi(store)
        except EnforcerError as error:
            return manual_removal_advice(node, str(error))
        try:
            return await remove_label(api, node)
        finally:
            await api.close()

    return asyncio.run(run())


def manual_removal_advice(node: str, why: str) -> str:
    """Explain why the label may have stayed, and how to remove it."""
    command = shlex.join(["kubectl", "label", "node", node, f"{LABEL}-"])
    return for_terminal(f"the Node {node} may still be labelled as enforcing ({why}); run: {command}", 2048)
