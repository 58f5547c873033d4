# SPDX-License-Identifier: GPL-2.0-or-later
"""The exec plug-in of a kubeconfig: a program that prints a token or a client certificate.

The protocol is that of client-go (plugin/pkg/client/auth/exec/exec.go). Arguments, environment and output may all hold
secrets, so no message quotes them.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import json
import os
import pwd
import re
from asyncio.subprocess import Process
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path

from enforcer.linux.processes import run_async
from enforcer.linux.processes.trusted_programs import untrusted_reason
from enforcer.util.errors import StoreUnavailable
from enforcer.util.escape import for_terminal
from enforcer.util.redact import only_program

TIMEOUT_S = 30.0
MAX_BYTES = 1 << 20
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"  # that of a service, systemd.exec(5)
TOKEN = re.compile(r"[!-~]+")  # anything else could end the header that carries it
SETUP_HINT = "enforcer setup --kubernetes shows its error, and picks up a changed kubeconfig"
_VERSIONS = ("client.authentication.k8s.io/v1", "client.authentication.k8s.io/v1beta1")


class PluginFailed(StoreUnavailable):
    """The plug-in gave no credential.

    ``stderr`` is the end of its standard error, which no log may get.
    """

    def __init__(self, program: str, problem: str, stderr: bytes = b"") -> None:
        super().__init__(f"the exec plug-in {for_terminal(only_program(program))} {problem}", hint=SETUP_HINT)
        self.stderr = stderr


@dataclass(frozen=True, slots=True)
class PluginCredential:
    """A plug-in's answer. ``pem`` is a certificate with its key, and ``expires`` a Unix time."""

    token: str = field(repr=False)
    pem: bytes = field(repr=False)
    expires: float | None


@dataclass(frozen=True, slots=True)
class ExecPlugin:
    """The configuration of an exec plug-in.

    ``cluster`` is what the plug-in is given about the API server, if it wants that.
    """

    version: str
    program: str
    args: tuple[str, ...] = field(repr=False)
    env: Mapping[str, str] = field(repr=False)
    cluster: Mapping[str, object] | None = field(repr=False)

    @classmethod
    def parse(cls, table: object) -> ExecPlugin:
        """Read a kubeconfig's ``exec``. Raises ValueError with a clause about the plug-in."""
        if not isinstance(table, dict) or not _is_valid_argument(program := table.get("command")) or not program:
            raise ValueError("has no command")
        if (version := table.get("apiVersion")) not in _VERSIONS:
            raise ValueError(f"has another apiVersion than {' and '.join(_VERSIONS)}")
        if table.get("interactiveMode") not in (None, "", "Never", "IfAvailable"):
            raise ValueError("has another interactiveMode than Never and IfAvailable, but a daemon has no terminal")
        args = table.get("args") or []
        if not isinstance(args, list) or not all(map(_is_valid_argument, args)):
            raise ValueError("has args that are no list of strings")
        env = table.get("env") or []
        if not isinstance(env, list) or not all(map(_is_variable, env)):
            raise ValueError("has an env that is no list of strings with name and value")
        if not isinstance(cluster := table.get("cluster"), dict | None):
            raise ValueError("has a cluster that is no table")
        variables = {each["name"]: each.get("value") or "" for each in env}
        return cls(str(version), str(program), tuple(args), variables, cluster)

    def as_json(self) -> bytes:
        """Encode the content of ``[store] exec_file``.

        Raises TypeError, ValueError if ``cluster`` is no JSON.
        """
        env = [{"name": name, "value": value} for name, value in self.env.items()]
        table = {"apiVersion": self.version, "command": self.program, "args": self.args, "env": env}
        return json.dumps({**table, "cluster": self.cluster}, indent=1, default=str).encode() + b"\n"

    def run(self, ca: str, started: Callable[[Process], None]) -> bytes:
        """Run it, and return its output. Raises PluginFailed. It needs a thread, because its disk may hang."""
        try:
            if why := untrusted_reason(self.program):
                raise PluginFailed(self.program, why)
            with Path(self.program).open("rb") as stream:
                stream.read(1)  # before 3.11.5, Python stops all threads while exec waits for the disk
            return asyncio.run(self._output(self._environment(ca), started))
        except OSError as error:
            raise PluginFailed(self.program, f"cannot be started: {error.strerror}") from None

    def _environment(self, ca: str) -> dict[str, str]:
        """Build the plug-in's environment.

        Nothing of the caller's own counts, so the plug-in runs alike for daemon, keeper and commands.
        """
        spec: dict[str, object] = {"interactive": False}
        if self.cluster is not None:
            authorities = base64.b64encode(Path(ca).read_bytes()).decode()
            spec["cluster"] = {**self.cluster, "certificate-authority-data": authorities}
        exec_info = json.dumps({"kind": "ExecCredential", "apiVersion": self.version, "spec": spec})
        usual = {"PATH": PATH}
        with contextlib.suppress(KeyError):
            usual["HOME"] = pwd.getpwuid(os.geteuid()).pw_dir
        return {**usual, **self.env, "KUBERNETES_EXEC_INFO": exec_info}

    async def _output(self, env: Mapping[str, str], started: Callable[[Process], None]) -> bytes:
        with contextlib.ExitStack() as stack:
            ours, theirs = os.pipe2(os.O_CLOEXEC)
            stack.callback(os.close, ours)
            stack.callback(os.close, theirs)
            os.set_blocking(ours, False)
            errors = run_async.OutputTail(ours, 2048, MAX_BYTES)
            stack.callback(errors.stop)
            errors.start()
            try:
                code, output = await run_async.run(
                    (self.program, *self.args),
                    TIMEOUT_S,
                    keep=MAX_BYTES,
                    most=MAX_BYTES,
                    errors_to=theirs,
                    env=env,
                    umask=0o077,
                    own_session=True,
                    started=started,
                    kill=run_async.kill_group,
                )
            except TimeoutError:
                raise PluginFailed(self.program, f"did not end within {TIMEOUT_S:g} s", errors.drain()) from None
            except run_async.TooMuchOutput:
                raise PluginFailed(self.program, "printed more than 1 MiB") from None
            if code:
                problem = f"ended with status {code}" if code > 0 else f"was ended by signal {-code}"
                raise PluginFailed(self.program, problem, errors.drain())
            return output

    def read(self, output: bytes) -> PluginCredential:
        """Read the ExecCredential that it has printed. Raises PluginFailed."""
        try:
            printed = json.loads(output)
        except (ValueError, RecursionError):
            printed = None
        if not isinstance(printed, dict) or not isinstance(status := printed.get("status"), dict):
            raise PluginFailed(self.program, "printed no ExecCredential with a status")
        if printed.get("apiVersion") != self.version:
            raise PluginFailed(self.program, f"printed another apiVersion than {self.version}")
        token, cert, key = (status.get(name) or "" for name in ("token", "clientCertificateData", "clientKeyData"))
        if not all(map(_is_valid_argument, (token, cert, key))) or bool(cert) != bool(key) or not (token or cert):
            raise PluginFailed(self.program, "printed neither a token nor a certificate with its key")
        if token and not TOKEN.fullmatch(token):
            raise PluginFailed(self.program, "printed a token with spaces or other characters that none may have")
        pem = os.fsencode(f"{cert}\n{key}\n") if cert else b""
        return PluginCredential(token, pem, self._parse_expiry(status.get("expirationTimestamp")))

    def _parse_expiry(self, stamp: object) -> float | None:
        if stamp in (None, "0001-01-01T00:00:00Z"):  # Go's zero time
            return None
        with contextlib.suppress(ValueError):
            if isinstance(stamp, str) and (moment := datetime.fromisoformat(stamp)).tzinfo:
                return moment.timestamp()
        raise PluginFailed(self.program, "printed an expirationTimestamp that is no time of RFC 3339")


def _is_valid_argument(value: object) -> bool:
    """Return True if the value is a string that can be passed to a program."""
    try:
        return isinstance(value, str) and b"\0" not in os.fsencode(value)
    except UnicodeError:
        return False


def _is_variable(entry: object) -> bool:
    if not isinstance(entry, dict) or not _is_valid_argument(name := entry.get("name")):
        return False
    return bool(name) and "=" not in str(name) and (entry.get("value") is None or _is_valid_argument(entry["value"]))
