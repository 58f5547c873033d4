# SPDX-License-Identifier: GPL-2.0-or-later
"""The TLS context for a lease store, built from the current files, and reasons for failed handshakes.

The server's certificate and its name are always checked, against the configured authorities alone and never those of
the system; TLS 1.2 is the minimum. The environment is ignored (OpenSSL's SSLKEYLOGFILE would give a root
daemon's session keys away), and a key that wants a passphrase is refused instead of asked for.

**Certificates are renewed while we run.** Every other second a new connection checks whether the files have changed. If
so, connections made with the old ones are not used again. Certificate and key are two files, so for a moment
they do not belong together: files that cannot be used change nothing while there is an older context. The check is made
by a thread and waited for a moment only: the keeper must go on renewing while the disk with the files hangs.

**No certificate is refused here because of its date.** The clock of a machine that boots may be wrong, and a renewed
file mends it without a restart. But when the other side refuses, the dates say why.
"""

from __future__ import annotations

import asyncio
import logging
import os
import ssl
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from shlex import quote

from enforcer.linux.descriptors import memfd_create
from enforcer.stores.http.certificates import Validity, bundle_validity, chain_validity
from enforcer.util.errors import StoreUnavailable

log = logging.getLogger(__name__)
REFRESH_INTERVAL_S = 2.0
REFRESH_WAIT_S = 0.1  # then the older context must do
MAX_BYTES = 1 << 20

# X509_V_ERR_* of OpenSSL's x509_vfy.h
_NOT_YET, _EXPIRED = 9, 10
_UNKNOWN_ISSUER = frozenset({2, 18, 19, 20, 21})
_NAME_MISMATCH = frozenset({62, 64})  # host name, IP address


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """The TLS settings of [store].

    They are paths of PEM files, "" for none, and the name to expect instead of the endpoint's.
    """

    ca: str
    cert: str = ""
    key: str = ""
    server_name: str = ""


@dataclass(frozen=True, slots=True)
class _LoadedContext:
    context: ssl.SSLContext
    stamp: tuple[object, ...]
    validity: dict[str, Validity]


class Tls:
    """The TLS context for new connections, reloaded when its files change.

    It belongs to one event loop. ``own``: a certificate and key that have no file.
    """

    def __init__(self, files: TlsFiles, own: bytes = b"") -> None:
        self.files = files
        self._own = own
        self.generation = 0  # grows whenever other files are in use
        self._loaded: _LoadedContext | None = None
        self._error: StoreUnavailable | None = None  # of the files as they are now
        self._refresh_task: asyncio.Task[None] | None = None
        self._next_refresh_s = 0.0

    async def context(self) -> ssl.SSLContext:
        """Return the newest context that could be built.

        Raises StoreUnavailable, naming the file, if none ever could.
        """
        now = asyncio.get_running_loop().time()
        if self._refresh_task is None and now >= self._next_refresh_s:
            self._next_refresh_s = now + REFRESH_INTERVAL_S
            self._refresh_task = asyncio.create_task(self._refresh())
            await asyncio.wait({self._refresh_task}, timeout=REFRESH_WAIT_S)
        if self._loaded is None and self._refresh_task is not None:
            await asyncio.wait({self._refresh_task})
        if self._loaded is None:
            self._next_refresh_s = 0.0
            raise self._error or StoreUnavailable(f"{self.files.ca} could not be read yet")
        return self._loaded.context

    def check(self) -> None:
        """Read the files, at once. Raises StoreUnavailable, naming the one that cannot be used."""
        _load(self.files, None, self._own)

    async def _refresh(self) -> None:
        old = self._loaded
        try:
            new = await asyncio.to_thread(_load, self.files, old.stamp if old else None, self._own)
        except StoreUnavailable as error:
            if old is not None and str(error) != str(self._error):
                log.warning("%s; the previous certificates stay in use", error)
            self._error = error
        else:
            self._error = None
            if new is not None:
                self._loaded = new
                self.generation += 1
                if old is not None:
                    log.info("certificates of the lease store were read again")
        finally:
            self._refresh_task = None

    def explain(self, error: Exception) -> tuple[str, str] | None:
        """Return the message and remedy for a failed handshake; None for any other error."""
        if not isinstance(error, ssl.SSLError):
            return None
        sentence, remedy = self._explain(error)
        return (f"{sentence}; {self._error}", self._error.hint) if self._error else (sentence, remedy)

    def _explain(self, error: ssl.SSLError) -> tuple[str, str]:
        if isinstance(error, ssl.SSLCertVerificationError):
            return self._explain_unverified(error)
        reason = error.reason or ""
        if "ALERT" in reason and ("CERTIFICATE" in reason or "UNKNOWN_CA" in reason):
            cert = self.files.cert
            if self._own:
                return "it refuses the client certificate of the exec plug-in", "see whether the kubelet is let in"
            if not cert:
                return "it requires a client certificate", "set cert and key in [store] of enforcer.toml"
            if dated := self._date_problem(cert):
                return f"it refuses the client certificate: {cert} {dated}", f"put a renewed one into {cert}"
            alert = reason.rpartition("ALERT_")[2].replace("_", " ").lower()
            return f"it refuses the client certificate {cert} ({alert})", "is its authority in etcd's trusted-ca-file?"
        if reason in ("UNSUPPORTED_PROTOCOL", "TLSV1_ALERT_PROTOCOL_VERSION"):
            return "it speaks no TLS 1.2 or newer", "let etcd offer TLS 1.2"
        if reason in ("WRONG_VERSION_NUMBER", "HTTP_REQUEST", "RECORD_LAYER_FAILURE"):
            return "it does not speak TLS", "let etcd serve clients by https"
        return f"TLS failed: {reason.replace('_', ' ').lower() or error}", "look into etcd's log"

    def _explain_unverified(self, error: ssl.SSLCertVerificationError) -> tuple[str, str]:
        files, code = self.files, error.verify_code
        if code in _UNKNOWN_ISSUER:
            return (
                f"its certificate is not signed by an authority in {files.ca}",
                "set ca in [store] of enforcer.toml to etcd's own",
            )
        message = f"its certificate is not accepted: {error.verify_message.rstrip('.')}"
        if code in _NAME_MISMATCH:
            return (
                message,
                "write endpoints as the certificate names them, or set server_name in [store] of enforcer.toml",
            )
        if code in (_EXPIRED, _NOT_YET):
            if dated := self._date_problem(files.ca):
                return f"its authority is not valid now: {files.ca} {dated}", f"put the present one into {files.ca}"
            return message, "renew it on that member, or correct the clock"
        return message, "look at it with: openssl s_client -showcerts -connect HOST:PORT"

    def _date_problem(self, path: str) -> str:
        """Describe why a file is not valid at this time; "" if it is."""
        if self._loaded is None or path not in self._loaded.validity:
            return ""
        return _describe_invalid_dates(*self._loaded.validity[path])


def _describe_invalid_dates(begin: datetime, end: datetime) -> str:
    now = datetime.now(UTC)
    if now >= end:
        return f"expired on {end:%Y-%m-%d %H:%M} UTC"
    return f"is not valid before {begin:%Y-%m-%d %H:%M} UTC" if now < begin else ""


def first_expiry(files: TlsFiles) -> tuple[datetime, str] | None:
    """Return the time at which the first certificate expires, and its file.

    Raises StoreUnavailable if one cannot be used now.
    """
    loaded = _load(files, None)
    spans = loaded.validity if loaded else {}
    for path, span in spans.items():
        if why := _describe_invalid_dates(*span):
            raise StoreUnavailable(f"{path} {why}", hint="renew it, or correct the clock")
    return min(((end, path) for path, (_, end) in spans.items()), default=None)


def _load(files: TlsFiles, known: tuple[object, ...] | None, own: bytes = b"") -> _LoadedContext | None:
    """Build the context; None if the files still have the ``known`` stamp.

    Raises StoreUnavailable.
    """
    paths = [path for path in (files.ca, files.cert, files.key) if path]
    stamp = tuple(_stamp(path) for path in paths)
    if stamp == known:
        return None
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # checks certificates and names
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    authorities, _ = _read(files.ca)
    try:
        context.load_verify_locations(cadata=authorities.decode("ascii", "ignore"))
    except (ssl.SSLError, ValueError):
        raise _unusable(files.ca, "holds no certificate", "write the authorities into it as PEM") from None
    spans = {files.ca: bundle_validity(authorities)}
    if files.cert:
        spans[files.cert] = chain_validity(_read(files.cert)[0])
        _load_client_certificate(context, files)
    if own:
        _load_from_memory(context, own)
    return _LoadedContext(context, stamp, {path: span for path, span in spans.items() if span})


def _load_from_memory(context: ssl.SSLContext, pem: bytes) -> None:
    """Load a certificate and key through a memfd, because the ssl module takes only paths."""
    try:
        with open(memfd_create("certificate"), "wb") as file:
            file.write(pem)
            file.flush()
            context.load_cert_chain(f"/proc/self/fd/{file.fileno()}", password="")
    except OSError as error:
        why = "they are not a PEM pair" if isinstance(error, ssl.SSLError) else error.strerror
        raise StoreUnavailable(f"its certificate and key cannot be used: {why}") from None


def _load_client_certificate(context: ssl.SSLContext, files: TlsFiles) -> None:
    key, mode = _read(files.key)
    if mode & 0o007:
        raise _unusable(files.key, "is a private key that everybody can access", f"chmod 600 {quote(str(files.key))}")
    if b"ENCRYPTED" in key:
        raise _unusable(files.key, "needs a passphrase", "store the key without one, readable by root alone")
    try:
        context.load_cert_chain(files.cert, files.key, password="")  # never asks at a terminal
    except ssl.SSLError as error:
        if error.reason == "KEY_VALUES_MISMATCH":
            raise _unusable(files.key, f"is not the key of {files.cert}", "put the pair there") from None
        problem = f"and {files.key} are not a certificate with its key"
        raise _unusable(files.cert, problem, "write both as PEM") from None
    except OSError as error:
        raise _unusable(files.cert, f"cannot be read: {error.strerror}", "check the file") from None


def _unusable(path: str, problem: str, remedy: str) -> StoreUnavailable:
    return StoreUnavailable(f"the lease store cannot be used: {path} {problem}", hint=remedy)


def _read(path: str) -> tuple[bytes, int]:
    """Return the content and the mode of a file."""
    try:
        with open(path, "rb") as stream:
            return stream.read(MAX_BYTES), os.fstat(stream.fileno()).st_mode
    except OSError as error:
        problem = f"cannot be read: {error.strerror}"
        raise _unusable(path, problem, "put it there, or correct [store] in enforcer.toml") from None


def _stamp(path: str) -> object:
    try:
        found = Path(path).stat()
    except OSError:
        return None
    return found.st_dev, found.st_ino, found.st_mtime_ns, found.st_ctime_ns, found.st_size
