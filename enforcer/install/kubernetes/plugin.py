# SPDX-License-Identifier: GPL-2.0-or-later
"""Builds ``[store] exec_file`` from a kubeconfig's exec plug-in, to run it as the kubelet does."""

from __future__ import annotations

import os
import shutil
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from enforcer.linux.processes.trusted_programs import untrusted_reason
from enforcer.stores.kubernetes.connection.exec_plugin import PATH, ExecPlugin
from enforcer.util.errors import BadConfiguration, PrerequisiteMissing
from enforcer.util.escape import for_terminal
from enforcer.util.redact import only_program

_EXTENSION = "client.authentication.k8s.io/exec"


def describe(file: Path, table: object, cluster: Mapping[str, object], kubelet_env: Mapping[str, str]) -> bytes:
    """Describe the plug-in ``table`` of the kubeconfig ``file``.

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
