# SPDX-License-Identifier: GPL-2.0-or-later
"""The objects of one kind of the manifest, which change only by compare-and-swap.

An object is created empty, so a late creation does no harm. Every write changes a nonce: a write that changed nothing
would keep the version, and an earlier write that is still on its way could then succeed.
"""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import TypeVar

from enforcer.stores.kubernetes.connection.api import GROUP, ROOT, Json, KubernetesApi
from enforcer.util.errors import StoreUnavailable
from enforcer.util.escape import for_terminal

_T = TypeVar("_T")
VERSION = 1
FINALIZER = f"{GROUP}/held"
NO_BACKUP = "velero.io/exclude-from-backup"  # see ``backups.py``
_HASHED = "0--"
_PART = r"[a-z0-9](?:[-a-z0-9]*[a-z0-9])?"
_NAME = re.compile(rf"{_PART}(?:\.{_PART})*")  # RFC 1123, as the API server wants it


@dataclass(frozen=True, slots=True)
class StoredObject:
    """One object as it was read. ``subject``: the disk or the node that it is about."""

    kind: str
    of: str
    version: int
    metadata: Json
    spec: Json


def name_of(text: str) -> str:
    """Return the name of an object: the text itself if Kubernetes allows that, or else its hash."""
    plain = len(text) <= 253 and _NAME.fullmatch(text) and not text.startswith(_HASHED)
    return text if plain else _HASHED + _digest(text)


def label(relation: str, text: str) -> str:
    """Return the key of the label by which a list finds objects with this relation to a disk or node."""
    return f"{relation}.{GROUP}/{_digest(text)}"


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()[:32]


@contextmanager
def decoding(kind: str, name: str) -> Iterator[None]:
    """Turn the errors of a malformed object into StoreUnavailable.

    To skip it could free a disk that is in use.
    """
    try:
        yield
    except (KeyError, TypeError, ValueError, AttributeError, OverflowError) as error:
        message = for_terminal(f"the {kind} {name} cannot be read ({type(error).__name__}: {error})", 400)
        raise StoreUnavailable(
            message, hint=f"was it edited, or written by a newer version? kubectl get {kind}s"
        ) from None


def text(value: object) -> str:
    """Check that a field is a string. Raises TypeError."""
    if not isinstance(value, str):
        raise TypeError("a string is expected")
    return value


def texts(value: object) -> tuple[str, ...]:
    """Check that a field is a list of strings. Raises TypeError."""
    if not isinstance(value, list):
        raise TypeError("a list is expected")
    return tuple(map(text, value))


def number(value: object) -> int:
    """Check that a field is a whole number that fits into a token. Raises TypeError."""
    if type(value) is not int or not 0 <= value < 1 << 62:
        raise TypeError("a whole number is expected")
    return value


class ObjectClient:
    """The client for the objects of one kind.

    ``key``: the field of the spec that says what an object is about. Every method raises StoreUnavailable.
    """

    def __init__(self, api: KubernetesApi, kind: str, key: str) -> None:
        self._api, self._kind, self._key, self._path = api, kind, key, f"{ROOT}/{kind.lower()}s"

    async def get(self, subject: str) -> StoredObject | None:
        """Read one, linearizably."""
        found = await self._api.get(f"{self._path}/{name_of(subject)}")
        return None if found is None else self._parse(found)

    async def all(self, labelled: str = "", *, since: int | None = None) -> list[StoredObject]:
        """List all, or those with a label. For ``since`` see Api.items."""
        query = {"labelSelector": labelled} if labelled else {}
        return [*map(self._parse, await self._api.items(self._path, query, since=since))]

    async def get_decoded(
        self, subject: str, decode: Callable[[StoredObject], _T], placeholder: Callable[[StoredObject], _T | None]
    ) -> _T | None:
        """Read and decode one object.

        For a malformed one, ``placeholder`` gets it without its spec, and None lets it raise.
        """
        found = await self._api.get(f"{self._path}/{name_of(subject)}")
        return None if found is None else self._decode(found, decode, placeholder, subject)

    async def all_decoded(
        self,
        decode: Callable[[StoredObject], _T],
        placeholder: Callable[[StoredObject], _T | None],
        labelled: str = "",
        since: int | None = None,
        page: int = 0,
    ) -> list[_T]:
        """List as :meth:`all` does, and decode as :meth:`get_decoded` does."""
        query = {"labelSelector": labelled} if labelled else {}
        items = await self._api.items(self._path, query, since=since, page=page)
        return [self._decode(item, decode, placeholder) for item in items]

    def _decode(
        self,
        found: Json,
        decode: Callable[[StoredObject], _T],
        placeholder: Callable[[StoredObject], _T | None],
        subject: str = "",
    ) -> _T:
        try:
            return decode(self._parse(found))
        except StoreUnavailable:
            with decoding(self._kind, "without a name"):
                name, stated = text(found["metadata"]["name"]), str(found.get("spec", {}).get(self._key))
            subject = subject or (stated if name_of(stated) == name else name)
            if (instead := placeholder(StoredObject(self._kind, subject, 0, found["metadata"], {}))) is None:
                raise
            return instead

    async def list_readable(self, labelled: str) -> list[StoredObject]:
        """List the objects with a label from the server's memory, and skip the malformed ones.

        No grant may depend on that.
        """
        found = []
        for item in await self._api.items(self._path, {"labelSelector": labelled}, since=0):
            with suppress(StoreUnavailable):
                found.append(self._parse(item))
        return found

    async def ensure(self, subject: str) -> StoredObject:
        """Read one, and create it if there is none."""
        while (found := await self.get(subject)) is None:
            empty = self._build_object(subject, {"name": name_of(subject)}, {})
            if made := await self._api.send("POST", self._path, empty, otherwise=("AlreadyExists",)):
                return self._parse(made)
        return found

    async def swap(
        self, old: StoredObject, spec: Json, labels: Iterable[str] = (), *, held: bool = False
    ) -> StoredObject | None:
        """Replace it. None if it has changed, perhaps by this very write. ``held``: a deletion must wait."""
        foreign = {key: value for key, value in (old.metadata.get("labels") or {}).items() if f".{GROUP}/" not in key}
        finalizers = [each for each in old.metadata.get("finalizers") or () if each != FINALIZER]
        metadata = old.metadata | {
            "labels": foreign | dict.fromkeys(labels, ""),
            "finalizers": finalizers + [FINALIZER] * held,
            "managedFields": [{}],  # clears them; they would double the object's size
        }
        body = self._build_object(old.of, metadata, spec | {"nonce": os.urandom(6).hex()})
        done = await self._api.send("PUT", f"{self._path}/{name_of(old.of)}", body, otherwise=("Conflict", "NotFound"))
        return None if done is None else self._parse(done)

    async def delete(self, old: StoredObject) -> bool:
        """Delete it. False if it has changed or is gone."""
        same = {"preconditions": {key: old.metadata.get(key) for key in ("uid", "resourceVersion")}}
        path = f"{self._path}/{name_of(old.of)}"
        return await self._api.send("DELETE", path, same, otherwise=("Conflict", "NotFound")) is not None

    def _build_object(self, subject: str, metadata: Json, spec: Json) -> Json:
        filled = {key: value for key, value in spec.items() if value} | {"v": VERSION, self._key: subject}
        metadata = metadata | {"labels": metadata.get("labels", {}) | {NO_BACKUP: "true"}}
        return {"apiVersion": f"{GROUP}/v1", "kind": self._kind, "metadata": metadata, "spec": filled}

    def _parse(self, found: Json) -> StoredObject:
        with decoding(self._kind, "without a name"):
            metadata = found["metadata"]
            name = text(metadata["name"])
        with decoding(self._kind, name):
            spec = found["spec"]
            if spec["v"] != VERSION or name_of(text(spec[self._key])) != name:
                raise ValueError("another version, or another name")
            return StoredObject(self._kind, spec[self._key], number(int(metadata["resourceVersion"])), metadata, spec)
