# SPDX-License-Identifier: GPL-2.0-or-later
"""The files that make a node use Kubernetes as its lease store.

They are planned first, and written all or none.
"""

from __future__ import annotations

import contextlib
import os
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from enforcer import settings
from enforcer.install import layout
from enforcer.install.kubernetes import kubelet
from enforcer.install.kubernetes.kubeconfig import KubeconfigAccess
from enforcer.install.pair import settings_file
from enforcer.linux.files import atomic_file
from enforcer.policy import parse
from enforcer.policy.document import Problem, parse_bytes, read_bytes
from enforcer.policy.editing.generate import LEASE_DEFAULTS, LENIENT_DEFAULTS
from enforcer.policy.rules import Defaults, Policy
from enforcer.settings import SETTINGS, Settings, SettingsErrors, StoreKind, StoreSettings
from enforcer.util.errors import BadConfiguration

TIMES = {"ttl": "40s", "renew": "10s"}  # as a kubelet renews its own Lease
ORDER = "etc/systemd/system/enforcerd.service.d/20-kubelet.conf"
_PRIVATE = 0o600
_COPIES = {
    "ca": ("kubernetes-ca.pem", 0o644),
    "cert": ("kubelet.pem", _PRIVATE),  # its key may stand behind it
    "key": ("kubelet.key", _PRIVATE),
    "token_file": ("kubelet.token", _PRIVATE),
    "exec_file": ("kubelet-exec.json", _PRIVATE),  # arguments and environment may hold secrets
}
_ORDER_TEXT = """\
# Written by "enforcer setup --kubernetes". The kubelet starts once the gate is in force, or has failed to start.
# This is only an order: the kubelet requires nothing of ours, and units that do not exist are ignored.
[Unit]
Before={units}
"""


@dataclass(frozen=True, slots=True)
class PlannedFile:
    """A file's content. ``mode`` counts for a new or private file. ``lines`` are the settings that are new in it."""

    path: Path
    content: bytes = field(repr=False)
    mode: int = 0o644
    lines: tuple[str, ...] = ()

    def is_up_to_date(self) -> bool:
        """Return True if the file has this content already.

        Raises OSError.
        """
        return self.path.exists() and self.path.read_bytes() == self.content


def plan(
    root: Path, access: KubeconfigAccess, unit: str, *, audit: bool = False
) -> tuple[Settings, Policy, list[PlannedFile]]:
    """Return the new settings and policy, and all files in the order of writing, the rule last.

    With ``audit``, a new policy file only records. The returned policy is the one after its promotion. Raises
    EnforcerError, OSError.
    """
    file = root / layout.SETTINGS.lstrip("/")
    store: dict[str, object] = {"kind": "kubernetes", "endpoints": [access.endpoint]}
    copies = []
    for key, (name, mode) in _COPIES.items():
        if isinstance(pem := getattr(access, key), bytes):
            copies.append(PlannedFile(file.with_name(name), pem, mode))
        store[key] = "" if pem is None else str(pem if isinstance(pem, Path) else file.with_name(name))
    if access.server_name:
        store["server_name"] = access.server_name
    chosen, edited = _settings(file, access.node, store)
    order = _existing_or_new(root / ORDER, order_text(unit))
    policy, rule = _policy(chosen.paths.policy_dirs, audit=audit)
    return chosen, policy, [*copies, order, edited, rule]


def order_text(unit: str = "") -> str:
    """The drop-in that orders the usual units of a kubelet, and ``unit``, after the gate."""
    names = dict.fromkeys((*kubelet.UNITS, unit))
    return _ORDER_TEXT.format(units=" ".join(f"{name}.service" for name in names if name))


def _existing_or_new(path: Path, text: str) -> PlannedFile:
    """Plan a file, but keep an existing one, which the administrator may have edited."""
    return PlannedFile(path, path.read_bytes() if path.exists() else text.encode())


def _settings(file: Path, node: str, store: Mapping[str, object]) -> tuple[Settings, PlannedFile]:
    """Plan the settings file.

    The old one need not be valid, because the new values may be all that it lacks.
    """
    problems: list[Problem] = []
    old = read_bytes(str(file), problems) if os.path.lexists(file) else settings.listing().encode()
    document = parse_bytes(old or b"", str(file))
    if old is None or document.problems:
        raise SettingsErrors(problems or document.problems)
    stated = {
        (each.section, each.key): table[each.key]
        for each in SETTINGS
        if isinstance(table := document.data.get(each.section), dict)
        and table.get(each.key, each.default) != each.default
    }
    if ("store", "endpoints") not in stated and not any(("store", key) in stated for key in TIMES):
        store = {**store, **TIMES}
    wanted = {("node", "name"): node, **{("store", key): value for key, value in store.items()}}
    for place, value in wanted.items():
        if place in stated and not _agrees(stated[place], value):
            raise _conflict_error(f"{file}:{document.line(place)}", place, stated[place], value)
    missing = {place: value for place, value in wanted.items() if value and place not in stated}
    edit = settings_file.with_values(file, old.decode(), missing)
    try:
        chosen = settings.parse(edit.text, str(file), private=True)
    except SettingsErrors as error:
        first = error.problems[0]
        what = f"{file} would be invalid with the kubernetes store: {first.message}"
        raise BadConfiguration(what, hint=first.remedy or "enforcer config check") from None
    return chosen, PlannedFile(file, edit.text.encode() if edit.lines else old, lines=edit.lines)


def _agrees(stated: object, wanted: object) -> bool:
    """Compare two values, allowing for API servers that the administrator has added."""
    return wanted[0] in stated if isinstance(stated, list) and isinstance(wanted, list) else stated == wanted


def _conflict_error(where: str, place: tuple[str, str], stated: object, wanted: object) -> BadConfiguration:
    section, key = place
    if key == "kind":
        hint = "nodes with different stores do not see each other's leases; drain all, then remove [store]"
        return BadConfiguration(f"{where} has chosen the store {stated!r}, not {StoreKind.KUBERNETES}", hint=hint)
    if not wanted:
        lines = "cert and key" if key in ("cert", "key") else key
        what = f"{where} has [{section}] {key}, but the kubelet authenticates in another way"
        return BadConfiguration(what, hint=f"remove {lines} from [store], and run this again")
    what = f"{where} has [{section}] {key} = {stated!r}, but the kubelet has {wanted!r}"
    drain = "run enforcer drain, " if key == "name" else ""
    return BadConfiguration(what, hint=f"{drain}remove that line, and run this again")


def _policy(directories: Sequence[str], *, audit: bool) -> tuple[Policy, PlannedFile]:
    """Return the policy with our file, which is for the last directory.

    With an error in it, the daemon would not start.
    """
    if not directories:
        raise BadConfiguration("[paths] policy_dirs is empty, so no rule can be added", hint="remove that line")
    path = Path(directories[-1], layout.KUBERNETES_POLICY.stem)
    policy = parse.load([*directories, *([] if path.exists() else [layout.KUBERNETES_POLICY])])
    is_stated = not path.exists() and "multi_attached" in stated_defaults(parse.load(directories))
    return policy, _existing_or_new(path, first_rule(audit=audit, leases=not is_stated))


def first_rule(*, audit: bool, leases: bool = True) -> str:
    """Write the text of a new policy file. ``leases``: with the default for other disks. Raises OSError."""
    text = layout.KUBERNETES_POLICY.read_text(encoding="utf-8")
    rule = text.removesuffix(f"\n{LEASE_DEFAULTS}")
    if audit:
        return rule.replace('= "enforce"', '= "audit"') + f"\n{LENIENT_DEFAULTS}"
    return text if leases else rule


def stated_defaults(policy: Policy) -> set[str]:
    """Name the keys of [defaults] that the site has chosen. Raises OSError."""
    written = (file for file in policy.files if Path(file).name != "90-default.toml")  # a package leaves that one
    tables = (parse_bytes(Path(file).read_bytes(), file).data.get("defaults") for file in written)
    changed = (
        key for key in ("multi_attached", "unknown") if getattr(policy.defaults, key) != getattr(Defaults(), key)
    )
    return {*changed, *(key for table in tables if isinstance(table, dict) for key in table)}


@contextlib.contextmanager
def trial_store(store: StoreSettings, access: KubeconfigAccess) -> Iterator[StoreSettings]:
    """Yield the store with temporary copies of the embedded credentials.

    That allows a trial before anything is written.
    """
    with tempfile.TemporaryDirectory() as place:
        paths: dict[str, Any] = {key: str(pem) for key in _COPIES if isinstance(pem := getattr(access, key), Path)}
        for key in _COPIES:
            if isinstance(pem := getattr(access, key), bytes):
                paths[key] = f"{place}/embedded-{key}"
                atomic_file.write(Path(paths[key]), pem, mode=0o600)
        yield replace(store, **paths)


def write(files: Sequence[PlannedFile]) -> None:
    """Write all files. After an error or Ctrl-C, those that were written are put back. Raises OSError."""
    with contextlib.ExitStack() as undo:
        for file in files:
            real = file.path.resolve()
            old = real.stat() if real.exists() else None
            mode, owner = (old.st_mode & 0o777, (old.st_uid, old.st_gid)) if old else (file.mode, None)
            before = real.read_bytes() if old else None
            real.parent.mkdir(parents=True, exist_ok=True)
            atomic_file.write(
                real, file.content, mode=file.mode if file.mode == _PRIVATE else mode, owner=owner, durable=True
            )
            if before is None:
                undo.callback(real.unlink)
            else:
                undo.callback(atomic_file.write, real, before, mode=mode, owner=owner, durable=True)
        undo.pop_all()
