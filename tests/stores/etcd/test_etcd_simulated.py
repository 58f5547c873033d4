# SPDX-License-Identifier: GPL-2.0-or-later
"""The simulation's etcd answers as a real one does. A real one gets all requests of a simulated run, in their order."""

from __future__ import annotations

import contextlib
import http.client
import inspect
import json

from enforcer.stores.etcd.connection import api
from tools.simulation import runs
from tools.simulation.play import READY_S, calm, play
from tools.simulation.scheduler import sleep
from tools.simulation.steps import Step
from tools.simulation.storage import Setup

TTL_S = 12
REAL_TTL = "3600"  # no real lease ends by itself: an expiry is among the calls, as a revoke
LEFT_OUT = ("version", "error", "member_id", "cluster_id", "raft_term")  # they differ between servers, or are not read
STEPS = (
    Step("mount", 0, 3, READY_S),
    Step("mount", 1, 3, READY_S),
    Step("open", 0, 8, READY_S, disk=1),
    Step("power", 0, 2 * TTL_S, READY_S + 5),
    Step("kill-daemon", 1, 1, READY_S + 6),
    Step("mount", 1, 1, READY_S + 22, disk=1),
)
KEYS = ("k/a", "k/b", "k/c", "k/none")


def _operations(lease, revisions):
    """All that the product can build, by the names of its functions."""
    each = [(key, revision) for key in KEYS for revision in revisions]
    return {
        "get": [api.get(key) for key in KEYS],
        "get_as_of": [api.get_as_of(*pair) for pair in each],
        "get_prefix": [api.get_prefix("k/"), api.get_prefix("none/")],
        "get_written": [
            *(api.get_written("k/", since, limit) for since in revisions for limit in range(4)),
            *(api.get_written("k/", 0, 1, after=key, revision=revision) for key, revision in each),
        ],
        "count": [api.count("k/a", *pair) for pair in each],
        "if_created_at": [api.if_created_at(*pair) for pair in each],
        "if_modified_at": [api.if_modified_at(*pair) for pair in each],
        "if_written_since": [api.if_written_since(*pair) for pair in each],
        "if_unwritten_since": [api.if_unwritten_since(prefix, n) for prefix in ("k/", "none/") for n in revisions],
        "if_range_unwritten_since": [api.if_range_unwritten_since(k, end, n) for k, n in each for end in ("", "k/c")],
        "put": [api.put("k/a", b""), api.put("k/a", b""), api.put("k/b", b"1", lease=lease), api.put("k/b", b"2")],
        "delete": [api.delete("k/a"), api.delete("k/a")],
        "delete_prefix": [api.delete_prefix("k/"), api.delete_prefix("k/")],
    }


def _rare_requests(etcd):
    def call(path, **body):
        return etcd.call(f"/v3/{path}", body, "the test")[1]

    def txn(*ops, compare=()):
        return call("kv/txn", compare=compare, success=[*ops, api.get_prefix("k/")])

    lease = call("lease/grant", TTL=str(TTL_S))["ID"]
    written = [int(txn(api.put(key, b"0"))["header"]["revision"]) for key in (*KEYS[:3], KEYS[0])]
    for name, made in _operations(lease, [0, *written, written[-1] + 1]).items():
        for each in made:
            txn(compare=[each]) if name.startswith("if_") else txn(each)
    txn(*api._grouped([api.put(f"k/{n}", b"", lease=lease) for n in range(160)]))
    txn(*[api.get("k/a")] * 127)
    txn(*[api.get("k/a")] * 128)
    for second in (api.put("k/a", b"2"), api.delete("k/a"), api.delete_prefix("k/")):
        txn(api.put("k/a", b"1"), second)
        txn(second, api.put("k/a", b"1"), compare=[api.if_created_at("k/none", 1)])
        txn(api.delete("k/a"), second)
    for _ in ("live", "ended"):
        call("lease/keepalive", ID=lease)
        call("lease/timetolive", ID=lease)
        txn(api.put("k/a", b""), api.put("k/b", b"", lease=lease))
        sleep(TTL_S + 1)
        txn()
    call("lease/revoke", ID=lease)


def _story(site):
    play(site, STEPS)
    calm(site)
    _rare_requests(site.etcd)
    return site.etcd.calls


def _plain(answer, ttl):
    """Leave out empty fields, as the gateway does. ``ttl``: the time for which this server has granted its leases."""
    if isinstance(answer, list):
        return [_plain(each, ttl) for each in answer]
    if not isinstance(answer, dict):
        return answer
    plain = {}
    for name, value in answer.items():
        if name.startswith("response_"):
            plain[name] = _plain({**value, "header": None}, ttl)
        elif name == "TTL" and "grantedTTL" in answer:
            assert 0 <= int(value) <= int(ttl)
        elif name.endswith("TTL") and value == ttl:
            plain[name] = "as granted"
        elif name not in LEFT_OUT and value and value != "0":
            plain[name] = _plain(value, ttl)
    return plain


def _kind(path, answer):
    answer = answer.get("result", answer)
    worked = "succeeded" in answer or int(answer.get("TTL", -1)) >= 0 or path.endswith("revoke")
    return f"{path.rpartition('/')[2]}: {answer.get('message', 'yes' if worked else 'no').rpartition(': ')[2]}"


def test_a_real_etcd_gives_the_same_answers(own_etcd):
    result = runs.run(_story, Setup(takeover="reserve", ttl_s=TTL_S))
    assert not result.complaints
    kinds = set()
    with contextlib.closing(http.client.HTTPConnection(own_etcd.url.removeprefix("http://"))) as real:
        for path, body, status, ours in result.told:
            if path.startswith(("/v3/kv/", "/v3/lease/")):  # the others are about one member
                real.request("POST", path, json.dumps({"ID": ours["ID"], "TTL": REAL_TTL} if "grant" in path else body))
                response = real.getresponse()
                theirs = json.load(response)
                assert (status, _plain(ours, str(TTL_S))) == (response.status, _plain(theirs, REAL_TTL)), (path, body)
                kinds.add(_kind(path, theirs))
    assert kinds == {
        *(f"{call}: yes" for call in ("txn", "grant", "keepalive", "timetolive", "revoke")),
        *(f"{call}: no" for call in ("txn", "keepalive", "timetolive")),
        *(f"{call}: requested lease not found" for call in ("txn", "revoke")),
        "txn: required revision is a future revision",
        "txn: duplicate key given in txn request",
        "txn: too many operations in txn request",
    }


def test_each_operation_that_the_product_can_build_is_compared():
    functions = inspect.getmembers(api, inspect.isfunction)
    builders = {name for name, each in functions if each.__annotations__.get("return") == "Json" and name[0] != "_"}
    assert builders == _operations(0, [0]).keys()
