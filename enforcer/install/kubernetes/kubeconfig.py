# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads a kubelet's kubeconfig: where the API server is, and by which certificate this node is known there.

Only ``enforcer setup`` reads it. No message quotes its text, because that may hold a key or a token.
"""

from __future__ import annotations

import base64
import json
import os
import re
import stat
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from enforcer.install.kubernetes import certificate
from enforcer.model.errors import BadConfiguration, PrerequisiteMissing

MOST_BYTES = 1 << 20
_NODE = "system:node:"
_SERVER = re.compile(r"(?:https://)?([\w.-]+|\[[0-9A-Fa-f:.]+\])(?::([0-9]{1,5}))?/?", re.ASCII)
_KUBELETS = "name the kubelet's own file with --kubeconfig"
_JOIN = "wait until kubectl get nodes shows this node, and run this again"
_BY_HAND = "write [store] yourself, as enforcer.toml(5) says"
_OTHER_PROOFS = {
    "exec": "an exec plug-in",
    "auth-provider": "an auth-provider plug-in",
    "token": "a token",
    "tokenFile": "a token",
    "password": "a password",
}

Table = Mapping[str, object]
Pem = Path | bytes  # a file, or what is embedded


@dataclass(frozen=True, slots=True)
class Access:
    """The current context of a kubeconfig."""

    node: str
    endpoint: str
    server_name: str
    ca: Pem
    cert: Pem
    key: Pem = field(repr=False)


def read(file: Path) -> Access:
    """Raises EnforcerError, OSError."""
    config = _parse(file, _content(file))
    context = _entry(file, config, "context", config.get("current-context"))
    cluster, user = (_entry(file, config, kind, context.get(kind)) for kind in ("cluster", "user"))
    endpoint, ca = _endpoint(file, cluster), _pem(file, cluster, "certificate-authority")
    if cluster.get("insecure-skip-tls-verify") or not ca:
        what = "has insecure-skip-tls-verify" if cluster.get("insecure-skip-tls-verify") else "names no authority"
        hint = "give its cluster a certificate-authority, and let the server's certificate be checked"
        raise BadConfiguration(f"{file} {what}, so any server could hand out leases", hint=hint)
    cert, key = _pem(file, user, "client-certificate"), _pem(file, user, "client-key")
    if not cert or not key:
        raise _without_certificate(file, user)
    return Access(_node(file, cert), endpoint, str(cluster.get("tls-server-name") or ""), ca, cert, key)


def _content(file: Path) -> bytes:
    try:
        found = file.stat()
    except FileNotFoundError:
        hint = f"if this node is still joining, {_JOIN}; otherwise {_KUBELETS}"
        raise PrerequisiteMissing(f"{file} is not there", hint=hint) from None
    if not stat.S_ISREG(found.st_mode) or found.st_size > MOST_BYTES:
        raise BadConfiguration(f"{file} is no regular file of at most 1 MiB", hint=_KUBELETS)
    return file.read_bytes()


def _parse(file: Path, content: bytes) -> Table:
    try:
        config = json.loads(content)
    except (ValueError, RecursionError):
        config = _yaml(file, content)
    if not isinstance(config, dict) or "clusters" not in config:
        raise BadConfiguration(f"{file} is no kubeconfig: it has no clusters", hint=_KUBELETS)
    return config


def _yaml(file: Path, content: bytes) -> object:
    try:
        import yaml
    except ImportError:
        what = f"{file} is not JSON, and the Python package PyYAML is missing"
        raise PrerequisiteMissing(what, hint="install python3-yaml, and run this again") from None
    try:
        return yaml.safe_load(content)
    except Exception as error:  # bad dates, tags and deep nesting raise no YAMLError
        mark = getattr(error, "problem_mark", None)
        where = f"{file}:{mark.line + 1}" if mark else file
        raise BadConfiguration(f"{where} is neither YAML nor JSON", hint=f"correct it, or {_KUBELETS}") from None


def _entry(file: Path, config: Table, kind: str, name: object) -> dict[str, object]:
    """The values of the context, cluster or user of that name. Lists and tables among them count as True."""
    listed = config.get(f"{kind}s")
    if not isinstance(name, str | int) or name == "":
        raise BadConfiguration(f"{file} does not say which {kind} is the current one", hint=_KUBELETS)
    for each in listed if isinstance(listed, list) else ():
        if isinstance(each, dict) and each.get("name") == name and isinstance(found := each.get(kind), dict):
            return {key: value if isinstance(value, str) else bool(value) for key, value in found.items()}
    raise BadConfiguration(f"{file} has no {kind} {name!r}", hint=_KUBELETS)


def _endpoint(file: Path, cluster: Table) -> str:
    if cluster.get("proxy-url"):
        raise BadConfiguration(f"{file} has a proxy-url, and the lease store uses no proxy", hint=_BY_HAND)
    server = cluster.get("server")
    found = _SERVER.fullmatch(server) if isinstance(server, str) else None
    if not found or not 0 < (port := int(found[2] or 443)) < 65536:
        raise BadConfiguration(f"the server in {file} is not of the form https://HOST:PORT", hint=_BY_HAND)
    return f"https://{found[1]}:{port}"


def _pem(file: Path, table: Table, key: str) -> Pem | None:
    if data := table.get(f"{key}-data"):
        try:
            return base64.b64decode("".join(str(data).split()), validate=True)
        except ValueError:
            raise BadConfiguration(f"{key}-data in {file} is not base64", hint=f"correct it, or {_KUBELETS}") from None
    path = table.get(key)
    if path and not (isinstance(path, str) and path.isprintable()):
        raise BadConfiguration(f"{key} in {file} is no path", hint=f"correct it, or {_KUBELETS}")
    # A link is not followed: the kubelet points it to each new certificate.
    return Path(os.path.normpath(file.absolute().parent / str(path))) if path else None


def _without_certificate(file: Path, user: Table) -> BadConfiguration:
    if re.fullmatch(r"[a-z0-9]{6}\.[a-z0-9]{16}", str(user.get("token"))):
        return BadConfiguration(f"{file} has a bootstrap token, which serves only for joining", hint=_JOIN)
    proof = next((words for key, words in _OTHER_PROOFS.items() if user.get(key)), "")
    what = f"{file} has {f'{proof}, but ' if proof else ''}no client certificate with its key"
    hint = f"issue a certificate for CN={_NODE}NAME, O=system:nodes, and name a kubeconfig with it in --kubeconfig"
    return BadConfiguration(what, hint=hint)


def _node(file: Path, cert: Pem) -> str:
    try:
        user, groups = certificate.identity(cert if isinstance(cert, bytes) else _content(cert))
    except ValueError:
        what = cert if isinstance(cert, Path) else f"client-certificate-data in {file}"
        raise BadConfiguration(f"{what} holds no certificate", hint=_KUBELETS) from None
    if not user.startswith(_NODE) or user == _NODE:
        raise BadConfiguration(f"the certificate of {file} is that of {user!r}, not of {_NODE}NAME", hint=_KUBELETS)
    if "system:nodes" not in groups:
        raise BadConfiguration(f"the certificate of {file} is not in the group system:nodes", hint=_KUBELETS)
    return user.removeprefix(_NODE)
