# SPDX-License-Identifier: GPL-2.0-or-later
"""A copy is made of whole answers alone.

What a real etcd says is in tests/stores/etcd/scale/test_etcd_many_nodes.py.
"""

from __future__ import annotations

import asyncio
import base64
from collections.abc import Mapping

import pytest

from enforcer.stores.etcd.connection.answers import Json
from enforcer.stores.etcd.connection.api import Etcd
from enforcer.stores.etcd.record_cache import RecordCache
from enforcer.stores.etcd.records import KeyLayout
from enforcer.util.errors import StoreUnavailable

LAYOUT = KeyLayout("san")


def pairs(*names: str) -> list[Json]:
    keys = (base64.b64encode((LAYOUT.nodes + name).encode()).decode() for name in names)
    return [{"key": key, "create_revision": "2", "mod_revision": "2"} for key in keys]


class Says:
    """An etcd that answers every range of node records with the same page."""

    def __init__(self, page: Json) -> None:
        self.page = page

    async def call(self, path: str, body: Mapping[str, object], *, budget_s: float, retry: bool = True) -> Json:
        asked = body["success"]
        assert isinstance(asked, list)
        of_nodes = [base64.b64decode(op["request_range"]["key"]).decode().startswith(LAYOUT.nodes) for op in asked]
        responses = [{"response_range": self.page if nodes else {}} for nodes in of_nodes]
        return {"header": {"revision": "7", "cluster_id": "1"}, "succeeded": True, "responses": responses}

    async def close(self) -> None: ...


@pytest.mark.parametrize(
    "page",
    [
        {"kvs": pairs("a", "b"), "count": "3"},
        {"kvs": pairs("a", "b"), "count": "3", "more": True},
        {"count": "3", "more": True},
    ],
    ids=["cut off", "the same again and again", "always more"],
)
def test_pages_that_do_not_fit_together_are_no_answer(page: Json) -> None:
    with pytest.raises(StoreUnavailable, match="its pages do not fit together"):
        asyncio.run(RecordCache(Etcd(Says(page)), LAYOUT).read(budget_s=1))
