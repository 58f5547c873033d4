# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads a kubelet's kubeconfig: the API server's address, and this node's credentials.

Only ``enforcer setup`` reads it. No message quotes its text, because that may hold a key or a token.
"""

from __future__ import annotations

import base64
import json
import os
import re
import shutil
import stat
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from shlex import quote

from enforcer.linux.processes.trusted_programs import untrusted_reason
from enforcer.stores.http import certificates
from enforcer.stores.kubernetes.connection.exec_plugin import PATH, TOKEN, ExecPlugin
from enforcer.util.errors import BadConfiguration, PrerequisiteMissing
from enforcer.util.escape import for_terminal
from enforcer.util.redact import only_program

MAX_BYTES = 1 << 20
_NODE = "system:node:"
_SERVER = re.compile(r"(?:https://)?([\w.-]+|\[[0-9A-Fa-f:.]+\])(?::([0-9]{1,5}))?/?", re.ASCII)
_KUBECONFIG_HINT = "name the kubelet's own file with --kubeconfig"
_JOIN_HINT = "wait until kubectl get nodes shows this node, and run this again"
_MANUAL_HINT = "write [store] yourself, as enforcer.toml(5) says"
_UNSUPPORTED_CREDENTIALS = {
    "auth-provider": "an auth-provider, which only Go programs can use",
    "password": "a password, which no API server takes any more",
}

Table = Mapping[str, object]
Pem = Path | bytes  # a file, or what is embedded

_EXTENSION = "client.authentication.k8s.io/exec"


@dataclass(frozen=True, slots=True)
class KubeconfigAccess:
    """The current context of a kubeconfig.

    Without a certificate, only the API server knows ``node``.
    """

    node: str
    endpoint: str
    server_name: str
    ca: Pem
    cert: Pem | None
    key: Pem | None = field(repr=False)
    token_file: Path | bytes | None = field(default=None, repr=False)
    exec_file: bytes | None = field(default=None, repr=False)


def read(file: Path, kubelet_env: Mapping[str, str] | None = None) -> KubeconfigAccess:
    """Read the current context of a kubeconfig.

    ``kubelet_env`` is the kubelet's environment. Raises EnforcerError, OSError.
    """
    content, status = _content(file)
    config = _parse(file, content)
    context = _entry(file, config, "context", config.get("current-context"))
    cluster, user = (_entry(file, config, kind, context.get(kind)) for kind in ("cluster", "user"))
    endpoint, ca = _endpoint(file, cluster), _pem(file, cluster, "certificate-authority")
    if cluster.get("insecure-skip-tls-verify") or not ca:
        what = "has insecure-skip-tls-verify" if cluster.get("insecure-skip-tls-verify") else "names no authority"
        hint = "give its cluster a certificate-authority, and let the server's certificate be checked"
        raise BadConfiguration(f"{file} {what}, so any server could hand out leases", hint=hint)
    cert, key = _pem(file, user, "client-certificate"), _pem(file, user, "client-key")
    if not isinstance(server_name := cluster.get("tls-server-name") or "", str):
        raise BadConfiguration(f"tls-server-name in {file} is not a name", hint=f"correct it, or {_KUBECONFIG_HINT}")
    access = KubeconfigAccess("", endpoint, server_name, ca, None, None)
    if cert and key:  # the order is that of client-go and the API server
        return replace(access, node=_node(file, cert), cert=cert, key=key)
    if token := _path(file, user, "tokenFile") or _token(file, user):
        return replace(access, token_file=token)
    if not user.get("exec"):
        raise _no_credentials_error(file, user)
    if status.st_uid not in (0, os.geteuid()) or status.st_mode & 0o022:
        what = f"{file} names a program that root would run, and others can change it"
        raise BadConfiguration(
            what, hint=f"check its content; then chown root {quote(str(file))}; chmod go-w {quote(str(file))}"
        )
    return replace(access, exec_file=_describe_plugin(file, user["exec"], cluster, kubelet_env or {}))


def node_of(proof: str, user: str, groups: Sequence[str]) -> str:
    """Return the node's name of a kubelet's identity. ``proof`` is for the message. Raises BadConfiguration."""
    if not user.startswith(_NODE) or user == _NODE:
        raise BadConfiguration(f"{proof} is that of {user!r}, not of {_NODE}NAME", hint=_KUBECONFIG_HINT)
    if "system:nodes" not in groups:
        raise BadConfiguration(f"{proof} is not in the group system:nodes", hint=_KUBECONFIG_HINT)
    return user.removeprefix(_NODE)


def _content(file: Path) -> tuple[bytes, os.stat_result]:
    try:
        descriptor = os.open(file, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK | os.O_NOCTTY)
    except FileNotFoundError:
        hint = f"if this node is still joining, {_JOIN_HINT}; otherwise {_KUBECONFIG_HINT}"
        raise PrerequisiteMissing(f"{file} is not there", hint=hint) from None
    try:
        found = os.fstat(descriptor)
        if not stat.S_ISREG(found.st_mode) or found.st_size > MAX_BYTES:
            raise BadConfiguration(f"{file} is not a regular file of at most 1 MiB", hint=_KUBECONFIG_HINT)
        return os.read(descriptor, MAX_BYTES), found
    finally:
        os.close(descriptor)


def _parse(file: Path, content: bytes) -> Table:
    try:
        config = json.loads(content)
    except (ValueError, RecursionError):
        config = _yaml(file, content)
    if not isinstance(config, dict) or "clusters" not in config:
        raise BadConfiguration(f"{file} is not a kubeconfig: it has no clusters", hint=_KUBECONFIG_HINT)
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
        raise BadConfiguration(f"{where} is neither YAML nor JSON", hint=f"correct it, or {_KUBECONFIG_HINT}") from None


def _entry(file: Path, config: Table, kind: str, name: object) -> dict[str, object]:
    """The values of the context, cluster or user of that name."""
    listed = config.get(f"{kind}s")
    if not isinstance(name, str | int) or name == "":
        raise BadConfiguration(f"{file} does not say which {kind} is the current one", hint=_KUBECONFIG_HINT)
    for each in listed if isinstance(listed, list) else ():
        if isinstance(each, dict) and each.get("name") == name and isinstance(found := each.get(kind), dict):
            return found
    raise BadConfiguration(f"{file} has no {kind} {name!r}", hint=_KUBECONFIG_HINT)


def _endpoint(file: Path, cluster: Table) -> str:
    if cluster.get("proxy-url"):
        raise BadConfiguration(f"{file} has a proxy-url, and the lease store uses no proxy", hint=_MANUAL_HINT)
    server = cluster.get("server")
    found = _SERVER.fullmatch(server) if isinstance(server, str) else None
    if not found or not 0 < (port := int(found[2] or 443)) < 65536:
        raise BadConfiguration(f"the server in {file} is not of the form https://HOST:PORT", hint=_MANUAL_HINT)
    return f"https://{found[1]}:{port}"


def _pem(file: Path, table: Table, key: str) -> Pem | None:
    if data := table.get(f"{key}-data"):
        try:
            return base64.b64decode("".join(data.split()) if isinstance(data, str) else "?", validate=True)
        except ValueError:
            raise BadConfiguration(
                f"{key}-data in {file} is not base64", hint=f"correct it, or {_KUBECONFIG_HINT}"
            ) from None
    return _path(file, table, key)


def _path(file: Path, table: Table, key: str) -> Path | None:
    path = table.get(key)
    if path and not (isinstance(path, str) and path.isprintable()):
        raise BadConfiguration(f"{key} in {file} is not a path", hint=f"correct it, or {_KUBECONFIG_HINT}")
    # A link is not followed: the kubelet points it to each new certificate.
    return Path(os.path.normpath(file.absolute().parent / str(path))) if path else None


def _token(file: Path, user: Table) -> bytes:
    token = user.get("token") or ""
    if not isinstance(token, str) or (token and not TOKEN.fullmatch(token)):
        raise BadConfiguration(f"token in {file} is not a token", hint=f"correct it, or {_KUBECONFIG_HINT}")
    if re.fullmatch(r"[a-z0-9]{6}\.[a-z0-9]{16}", token):
        raise BadConfiguration(f"{file} has a bootstrap token, which serves only for joining", hint=_JOIN_HINT)
    return token.encode()


def _no_credentials_error(file: Path, user: Table) -> BadConfiguration:
    what = "no client certificate with its key, no token and no exec plug-in"
    what = next((words for key, words in _UNSUPPORTED_CREDENTIALS.items() if user.get(key)), what)
    hint = (
        "copy the file, give its user an exec plug-in (kubelogin for oidc), a tokenFile or a client certificate "
        f"for {_NODE}NAME, and name the copy with --kubeconfig"
    )
    return BadConfiguration(f"{file} has {what}", hint=hint)


def _node(file: Path, cert: Pem) -> str:
    try:
        user, groups = certificates.identity(cert if isinstance(cert, bytes) else _content(cert)[0])
    except ValueError:
        what = cert if isinstance(cert, Path) else f"client-certificate-data in {file}"
        raise BadConfiguration(f"{what} holds no certificate", hint=_KUBECONFIG_HINT) from None
    return node_of(f"the certificate of {file}", user, groups)


def _describe_plugin(file: Path, table: object, cluster: Mapping[str, object], kubelet_env: Mapping[str, str]) -> bytes:
    """Build ``[store] exec_file`` from the exec plug-in ``table`` of ``file``, to run it as the kubelet does.

    ``kubelet_env`` is the kubelet's environment, which the plug-in inherits there. It may name a proxy or a profile.
    Raises EnforcerError, OSError.
    """
    settings = table if isinstance(table, dict) else {}
    try:
        plugin = ExecPlugin.parse(
            {**settings, "cluster": _cluster_info(cluster) if settings.get("provideClusterInfo") else None}
        )
    except ValueError as error:
        raise BadConfiguration(f"the exec plug-in in {file} {error}", hint="correct it, and run this again") from None
    program = _find_program(file, plugin.program, kubelet_env)
    named = f"the exec plug-in {for_terminal(only_program(program or plugin.program))} of {file}"
    if not program or not os.path.lexists(program):
        hint = for_terminal(str(settings.get("installHint") or "install it, or give its absolute path as command"), 400)
        raise PrerequisiteMissing(f"{named} is not there", hint=hint)
    if why := untrusted_reason(program):
        raise BadConfiguration(f"{named} {why}", hint="make it a program that only root can change or replace")
    try:
        return replace(plugin, program=program, env={**kubelet_env, **plugin.env}).as_json()
    except (TypeError, ValueError, RecursionError):
        raise BadConfiguration(f"the cluster in {file} cannot be written as JSON", hint="correct it") from None


def _find_program(file: Path, command: str, kubelet_env: Mapping[str, str]) -> str:
    """Find the plug-in's program, or return "".

    As in client-go, the plug-in's own ``env`` does not count. A link stays, because its name may be the verb.
    """
    if "/" in command:
        return os.path.normpath(file.absolute().parent / command)
    places = kubelet_env.get("PATH") or f"{PATH}:{os.environ.get('PATH', '')}"
    return shutil.which(command, path=":".join(filter(os.path.isabs, places.split(":")))) or ""


def _cluster_info(cluster: Mapping[str, object]) -> dict[str, object]:
    """The cluster for ``provideClusterInfo`` (client-go, rest/exec.go). Each run adds the authorities of its day."""
    info = {key: cluster[key] for key in ("server", "tls-server-name", "disable-compression") if cluster.get(key)}
    extensions = cluster.get("extensions")
    for each in extensions if isinstance(extensions, list) else ():
        if isinstance(each, dict) and each.get("name") == _EXTENSION:
            info["config"] = each.get("extension")
    return info
