# SPDX-License-Identifier: GPL-2.0-or-later
"""JSON requests to the API servers of [store], with the kubelet's certificate, token or exec plug-in.

Every write of ours names the version that it replaces, or creates an object. So a request may be sent twice, and a
conflict may mean that its first copy was carried out. A request that got 401 or 429 was not carried out.
"""

from __future__ import annotations

import asyncio
import json
import random
import re
import ssl
from collections.abc import Mapping
from functools import partial
from typing import Any
from urllib.parse import urlencode

from enforcer.model.disks.concurrent_calls import first_answer
from enforcer.model.request_clock import wait_s
from enforcer.settings import StoreSettings
from enforcer.stores.http.http1 import Endpoint, HttpConnection
from enforcer.stores.http.tls import Tls, TlsFiles
from enforcer.stores.kubernetes.connection import exec_plugin
from enforcer.stores.kubernetes.connection.credentials import Credential, Credentials
from enforcer.util.errors import Hint, StoreUnavailable
from enforcer.util.escape import for_terminal
from enforcer.util.redact import LEFT_OUT

GROUP = "mount-enforcer.internal"
ROOT = f"/apis/{GROUP}/v1"
CALL_S = 5.0  # for one request, with all its tries. If a caller can wait longer, the next server is asked then
BUSY_S = 1.0  # the mean pause after a 429, which is what the server's Retry-After asks for at first
IDLE_S = 45.0  # a load balancer may drop an older connection without a word
MAX_IDLE = 4
PAGE = 100  # objects in one answer to a long list
APPLY = "apply the manifest mount-enforcer.yaml with kubectl"
DIAGNOSE_HINT = "kubectl get --raw /readyz; enforcer doctor"
EXEMPTION = f"request.resource.group != '{GROUP}'"
EXEMPT = f"exempt the lease store by a matchCondition of that webhook: {EXEMPTION}"
# Reads pass no webhook, so the server still calls itself ready.
WEBHOOK = f"if only writes hang, an admission webhook for all resources is the likely cause; {EXEMPT}"
_ROTATED = "if the cluster's certificate authority was rotated, run enforcer setup --kubernetes again"

Json = dict[str, Any]
_SELF_REVIEW_PATH = "/apis/authentication.k8s.io/v1/selfsubjectreviews"
_HEADERS = {"Accept": "application/json", "Content-Type": "application/json", "User-Agent": "mount-enforcer"}
_PATCH_HEADERS = _HEADERS | {"Content-Type": "application/merge-patch+json"}


class KubernetesApi:
    """The client of the API servers.

    It belongs to one event loop. Every request raises StoreUnavailable.
    """

    def __init__(self, store: StoreSettings) -> None:
        self._endpoints, self._tls = _endpoints_and_tls(store)
        self._credentials = Credentials(store)
        self._current = random.randrange(len(self._endpoints))
        self._idle: list[tuple[HttpConnection, float]] = []

    def reconfigure(self, store: StoreSettings) -> bool:
        """Use other endpoints and credentials from now on; False if they are the same. Raises EnforcerError."""
        endpoints, tls = _endpoints_and_tls(store)
        credentials = Credentials(store)
        same = (tls.files, credentials.source) == (self._tls.files, self._credentials.source)
        if same and endpoints == self._endpoints:
            return False
        tls.check()
        if not same:
            credentials.check()
            self._credentials.close()
            self._credentials = credentials
        self._endpoints, self._tls, self._current = endpoints, tls, 0
        return True

    async def close(self) -> None:
        """Drop idle connections, and end a plug-in that runs."""
        self._credentials.close()
        self._drop_idle()

    async def authenticate(self) -> None:
        """Wait for a credential as long as a plug-in may take. A request would give up sooner."""
        try:
            async with asyncio.timeout(exec_plugin.TIMEOUT_S + CALL_S):
                await self._credentials.current()
        except TimeoutError:
            raise StoreUnavailable(
                f"{self._credentials.awaited_source} cannot be read: its disk hangs", hint=DIAGNOSE_HINT
            ) from None

    async def get(self, path: str) -> Json | None:
        """Read one object, linearizably. None if the server knows its kind and not the object."""
        return await self.send("GET", path, otherwise=("NotFound",))

    async def items(
        self, path: str, query: Mapping[str, str], *, since: int | None = None, page: int = 0
    ) -> list[Json]:
        """List objects, linearizably unless ``since`` is given.

        Before 1.31 or with an old etcd, that reads them all.

        ``since``: 0, or a version of an object of this kind. The list comes from the server's memory, and is no older.
        ``page``: objects in one answer, for a kind whose objects are small.
        """
        # With a selector, a limit would only make the server scan in more steps.
        asked = dict(query or {"limit": str(page or PAGE)})
        if since is not None:
            asked = {**query, "resourceVersion": str(since), "resourceVersionMatch": "NotOlderThan"}
        found: list[Json] = []
        while True:
            answer = await self.send("GET", f"{path}?{urlencode(asked)}") or {}
            items = answer.get("items")
            if not isinstance(items, list) or not all(isinstance(item, dict) for item in items):
                raise StoreUnavailable(f"the API server's answer to {path} is no list", hint=DIAGNOSE_HINT)
            found += items
            if not (more := answer["metadata"].get("continue")):
                return found
            asked["continue"] = str(more)

    async def send(
        self, method: str, path: str, body: Json | None = None, *, otherwise: tuple[str, ...] = ()
    ) -> Json | None:
        """Send a request. None if it is refused for one of these reasons, which is about the named object."""
        payload = b"" if body is None else json.dumps(body, separators=(",", ":")).encode()
        status = 0
        within_s = wait_s(CALL_S)
        try:
            async with asyncio.timeout(within_s):
                status, raw = await self._ask(method, path, payload)
                while status == 429:
                    await asyncio.sleep(BUSY_S * random.uniform(0.5, 1.5))
                    status, raw = await self._ask(method, path, payload)
        except TimeoutError:
            if source := self._credentials.awaited_source:
                problem = f"{source} gave no credential within {within_s:.2g} s"
                raise StoreUnavailable(problem, hint=exec_plugin.SETUP_HINT) from None
            how = "is overloaded (429), and did not serve this node" if status == 429 else "did not answer"
            hint = (
                f"{DIAGNOSE_HINT}; {WEBHOOK}"
                if status != 429 and method != "GET" and path.startswith(ROOT)
                else DIAGNOSE_HINT
            )
            raise StoreUnavailable(f"the API server {how} within {within_s:.2g} s", hint=hint) from None
        answer = _parsed(raw)
        if status < 300 and isinstance(answer.get("metadata"), dict):
            return answer
        # A 404 that names no object may be for a whole kind. It must not pass for a free disk.
        if answer.get("reason") in otherwise and isinstance(about := answer.get("details"), dict) and about.get("name"):
            return None
        raise _refusal_error(status, answer, path)

    async def _ask(self, method: str, path: str, payload: bytes) -> tuple[int, bytes]:
        """Send the request, and also to the next server if one is slow and a caller waits."""
        first = self._current
        if len(self._endpoints) == 1 or wait_s(CALL_S) == CALL_S:
            return await self._ask_any(method, path, payload)

        async def ask(number: int) -> tuple[int, bytes]:
            if number:
                self._leave_endpoint((first + number - 1) % len(self._endpoints))
            return await self._ask_any(method, path, payload)

        asks = [partial(ask, number) for number in range(len(self._endpoints))]
        return await first_answer(asks, CALL_S, lambda error: isinstance(error, StoreUnavailable))

    async def _ask_any(self, method: str, path: str, payload: bytes) -> tuple[int, bytes]:
        credentials = self._credentials
        used = await credentials.current()
        status, raw = await self._ask_with(used, method, path, payload)
        if status == 401 and await credentials.refresh_after_refusal(used):
            used = await credentials.current()
            status, raw = await self._ask_with(used, method, path, payload)
        if status != 401:
            credentials.mark_accepted(used)
        if status >= 300 and used.token:  # a proxy may quote the request
            raw = raw.replace(used.token.encode(), LEFT_OUT.encode())
        return status, raw

    async def _ask_with(self, credential: Credential, method: str, path: str, payload: bytes) -> tuple[int, bytes]:
        tls = credential.tls or self._tls
        headers = _PATCH_HEADERS if method == "PATCH" else _HEADERS
        if credential.token:
            headers = headers | {"Authorization": f"Bearer {credential.token}"}
        context, errors, hint = await tls.context(), list[str](), DIAGNOSE_HINT
        while len(errors) < len(self._endpoints):
            at, epoch, answered = self._current, (tls, tls.generation), False
            endpoint, connection = self._endpoints[at], self._take_idle(epoch)
            try:
                name = tls.files.server_name or endpoint.host
                connection = connection or await HttpConnection.open(endpoint, epoch, context, name)
                status, raw = await connection.send(method, path, payload, headers)
                answered = True
                if status >= 500 or status == 401:  # the next request may be luckier elsewhere
                    self._leave_endpoint(at)
                    connection.reusable = False
                return status, raw
            except (OSError, EOFError, ValueError) as error:
                if connection is None or not connection.answered:  # else the server has only closed an idle connection
                    why, _ = tls.explain(error) or (_describe_error(error), "")
                    errors.append(f"{endpoint}: {why}")
                    hint = (
                        f"{_ROTATED}; else {DIAGNOSE_HINT}" if isinstance(error, ssl.SSLCertVerificationError) else hint
                    )
            finally:
                if connection is not None and connection.reusable and len(self._idle) < MAX_IDLE:
                    self._idle.append((connection, asyncio.get_running_loop().time()))
                elif connection is not None:
                    connection.abort()
                if not answered:
                    self._leave_endpoint(at)
        raise StoreUnavailable(f"the API server cannot be reached: {'; '.join(errors)}", hint=hint)

    def _take_idle(self, epoch: object) -> HttpConnection | None:
        """Return an idle connection that can be reused, or None.

        The server checks the certificate at each request, so a connection ends when that is renewed.
        """
        while self._idle:
            connection, since_s = self._idle.pop()
            if (
                connection.epoch == epoch
                and not connection.is_closed
                and asyncio.get_running_loop().time() < since_s + IDLE_S
            ):
                return connection
            connection.abort()
        return None

    def _leave_endpoint(self, at: int) -> None:
        if self._current == at:
            self._current = (at + 1) % len(self._endpoints)
            self._drop_idle()

    def _drop_idle(self) -> None:
        while self._idle:
            self._idle.pop()[0].abort()


async def check(store: StoreSettings, node: str) -> str:
    """Check that this node could use the store, without a write.

    Raises EnforcerError with a remedy.
    """
    api = KubernetesApi(store)
    try:
        await api.authenticate()
        for kind in ("DiskLease", "NodeSession", "NodeDisk", "StoreState"):
            empty = {"apiVersion": f"{GROUP}/v1", "kind": kind, "metadata": {"name": node}, "spec": {}}
            await api.send("POST", f"{ROOT}/{kind.lower()}s?dryRun=All", empty, otherwise=("AlreadyExists",))
    finally:
        await api.close()
    return f"the API server has the kinds of the manifest, and lets {node} write them"


async def identity(store: StoreSettings) -> tuple[str, list[str]]:
    """Ask the API server as which user it knows this node, and in which groups. Raises EnforcerError."""
    api = KubernetesApi(store)
    try:
        await api.authenticate()
        answer = await api.send(
            "POST", _SELF_REVIEW_PATH, {"apiVersion": "authentication.k8s.io/v1", "kind": "SelfSubjectReview"}
        )
    finally:
        await api.close()
    match answer:
        case {"status": {"userInfo": {"username": str(user), **more}}}:
            return user, groups if isinstance(groups := more.get("groups"), list) else []
    raise StoreUnavailable("the API server's SelfSubjectReview names no user", hint=DIAGNOSE_HINT)


def _endpoints_and_tls(store: StoreSettings) -> tuple[list[Endpoint], Tls]:
    return [*map(Endpoint.parse, store.endpoints)], Tls(TlsFiles(store.ca, store.cert, store.key, store.server_name))


def _parsed(raw: bytes) -> Json:
    try:
        try:
            answer = json.loads(raw)
        except RecursionError:
            answer = json.loads(_shallow(raw))
    except (ValueError, RecursionError):
        answer = None
    return answer if isinstance(answer, dict) else {"message": raw[:200].decode(errors="replace").strip()}


def _shallow(raw: bytes, max_depth: int = 64) -> bytes:
    """Replace JSON that is nested too deep by null.

    The server takes more levels than Python, and one object spoils a list.
    """
    kept, start, depth = [], 0, 0
    for token in re.finditer(rb'"[^"\\]*(?:\\.[^"\\]*)*"?|([{[])|([]}])', raw):
        depth += bool(token[1]) - bool(token[2])
        if token[1] and depth == max_depth + 1:
            kept.append(raw[start : token.start()])
        elif token[2] and depth == max_depth:
            start = token.end()
    return b"null".join([*kept, raw[start:]])


def _describe_error(error: Exception) -> str:
    if isinstance(error, ConnectionRefusedError):
        return "connection refused"
    return "it hung up" if isinstance(error, EOFError) else str(error) or type(error).__name__


def _refusal_error(status: int, answer: Json, path: str) -> StoreUnavailable:
    message = for_terminal(str(answer.get("message", "")), 400)
    if path == _SELF_REVIEW_PATH and status in (403, 404):
        hint = "use Kubernetes 1.30 or later, and let system:nodes create selfsubjectreviews, as it may by default"
        return StoreUnavailable(
            f"the API server does not report this node's name, and says {status}: {message}", hint=hint
        )
    if status == 404:
        return StoreUnavailable("the API server does not know the kinds of the lease store", hint=APPLY)
    if "custom resource definition is terminating" in message:
        hint = f"remove the finalizers of all DiskLeases, whose holders keep copies; then {APPLY}"
        return StoreUnavailable("somebody has deleted the kind DiskLease, and held leases delay that", hint=hint)
    if "database space exceeded" in message:
        hint = "compact and defragment the etcd of Kubernetes, and then end its alarm with etcdctl alarm disarm"
        return StoreUnavailable(f"the API server's etcd is full: {message}", hint=hint)
    expired = "see whether the kubelet's certificate or token has expired; enforcer setup --kubernetes copies a new one"
    hints = {401: expired, 403: APPLY, 405: APPLY, 422: Hint.DOCTOR}
    by_webhook = path.startswith(ROOT) and re.search("(?:calling|admission) webhook", message)
    hint = EXEMPT if by_webhook else hints.get(status, DIAGNOSE_HINT)
    return StoreUnavailable(f"the API server says {status}: {message}", hint=hint)
