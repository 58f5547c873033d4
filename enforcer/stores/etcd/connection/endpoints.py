# SPDX-License-Identifier: GPL-2.0-or-later
"""Probes each endpoint of etcd separately.

The client stays with one that works, so it never notices the others.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Callable, Iterator, Mapping
from datetime import UTC, datetime
from typing import NamedTuple

from enforcer.model.findings import Finding, finding
from enforcer.settings import StoreSettings
from enforcer.stores.etcd.connection.client import HEADERS, STATUS
from enforcer.stores.http.certificates import Validity, validity, warn_if_expiring
from enforcer.stores.http.http1 import Endpoint, HttpConnection
from enforcer.util.errors import EnforcerError

_TIMEOUT_S = 5.0
_INTERVAL_S = 300.0  # while all answer: each question costs a member a TLS handshake
_DOWN_S = 120.0  # longer than the restart of a member
_ANSWERS = (200, 400, 401, 403)  # from 3.5.28 on, the status may need a login


class EndpointProbe(NamedTuple):
    error: str = ""
    certificate: Validity | None = None


async def probe_all(store: StoreSettings) -> dict[str, EndpointProbe]:
    """Probe all endpoints at once, each by a new connection."""
    probes = await asyncio.gather(*(_probe(store, url) for url in store.endpoints))
    return dict(zip(store.endpoints, probes, strict=True))


async def _probe(store: StoreSettings, url: str) -> EndpointProbe:
    try:
        endpoint, context = Endpoint.parse(url), None
        async with asyncio.timeout(_TIMEOUT_S):
            if endpoint.tls:
                from enforcer.stores.http.tls import Tls, TlsFiles  # loads OpenSSL

                context = await Tls(TlsFiles(store.ca, store.cert, store.key)).context()
            connection = await HttpConnection.open(endpoint, None, context, store.server_name or endpoint.host)
            try:
                der = connection.certificate if endpoint.tls else b""
                status, _ = await connection.post(STATUS, b"{}", HEADERS)
            finally:
                connection.abort()
    except TimeoutError:
        return EndpointProbe(f"no answer within {_TIMEOUT_S:g} s")
    except ConnectionRefusedError as error:
        return EndpointProbe(os.strerror(error.errno) if error.errno else str(error))
    except (OSError, EOFError, ValueError, EnforcerError) as error:
        return EndpointProbe(str(error) or type(error).__name__)
    if status not in _ANSWERS:
        return EndpointProbe(f"HTTP status {status}{', so it may not be a client URL' if status == 404 else ''}")
    with contextlib.suppress(ValueError):
        return EndpointProbe("", validity(der))
    return EndpointProbe()


def certificate_findings(probes: Mapping[str, EndpointProbe]) -> Iterator[Finding]:
    """Yield a finding for each member whose certificate expires soon."""
    for url, probe in probes.items():
        if probe.certificate:
            yield from warn_if_expiring(
                url, f"the certificate of {url}", probe.certificate, "renew it on that member of etcd"
            )


class EndpointWatch:
    """Periodic health check of all etcd endpoints.

    ``store()`` returns the settings in force.
    """

    def __init__(self, store: Callable[[], StoreSettings]) -> None:
        self._store = store
        self._asked: tuple[StoreSettings | None, float] = (None, 0.0)  # with these settings, and when
        self._probes: dict[str, EndpointProbe] = {}
        self._down: dict[str, tuple[float, datetime]] = {}  # since when, by the loop's clock and for people

    async def refresh(self) -> None:
        """Probe again if an endpoint has failed, the settings have changed, or it is time."""
        store, now = self._store(), asyncio.get_running_loop().time()
        is_healthy = not any(probe.error for probe in self._probes.values())
        if is_healthy and store == self._asked[0] and now < self._asked[1] + _INTERVAL_S:
            return
        self._probes = await probe_all(store)
        self._asked = store, now
        down = [url for url, probe in self._probes.items() if probe.error]
        if len(down) < len(self._probes):  # else the store is unreachable, and that says nothing about one member
            self._down = {url: self._down.get(url, (now, datetime.now(UTC))) for url in down}
        else:
            self._down = {}

    def findings(self) -> Iterator[Finding]:
        probes = {url: probe for url, probe in self._probes.items() if url in self._store().endpoints}
        yield from certificate_findings(probes)
        for url, (since_s, since) in self._down.items():
            if url in probes and self._asked[1] - since_s >= _DOWN_S:
                message = f"{url} has not answered since {since:%Y-%m-%d %H:%M} UTC: {probes[url].error}"
                yield finding("endpoint-down", url, message)
