# SPDX-License-Identifier: GPL-2.0-or-later
"""Make this node keep its leases in the Kubernetes API, as its kubelet (``setup --kubernetes``)."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shlex
from argparse import Namespace
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from enforcer.boot.fstab import tables
from enforcer.cli.planning import boot_check, this_node, written_by_all
from enforcer.cli.planning.first_setup import policy_file
from enforcer.cli.planning.first_setup.other_nodes import PeerRecords
from enforcer.cli.redaction import Redactor
from enforcer.cli.setup import confirm_cluster, daemon_start, hold
from enforcer.frontend.control_client import ControlClient
from enforcer.frontend.output import Output
from enforcer.install import units
from enforcer.install.kubernetes import files, kubeconfig, kubelet
from enforcer.install.pair.services import START_OURS, Command, PairServices, Runner, run_command
from enforcer.linux import mountinfo
from enforcer.model.disks.resource import Device
from enforcer.model.findings import format_names
from enforcer.model.lease import NodeRecord
from enforcer.policy import parse
from enforcer.policy.document import read_bytes
from enforcer.policy.editing import generate
from enforcer.policy.engine import decide_guard
from enforcer.policy.rules import Policy, RuleMode
from enforcer.settings import Settings, StoreKind, StoreSettings
from enforcer.settings.sections import CONFIRM
from enforcer.util import pasted
from enforcer.util.errors import (
    EnforcerError,
    Exit,
    PermissionRefused,
    StoreUnavailable,
    UsageError,
)
from enforcer.util.escape import for_terminal
from enforcer.util.json_fields import mapping, text
from enforcer.util.manual import manual_page
from enforcer.util.redact import LEFT_OUT

JOIN_TIMEOUT_S = 180.0
RULE = "kubernetes"  # the id in the shipped policy file
_POD_MOUNT = re.compile(rb"/plugins/[^/]+[.][^/]+/|/pods/[^/]+/volume")
_NO_ROTATION = "the {proof} is embedded in {file}, so its copy does not rotate; run this again after each renewal"
_ONLY_RECORDS = (
    f"the rule {RULE} only records, so this node is unprotected; to enforce it: enforcer policy promote --all"
)
_TAKEOVER = (
    "A dead node's disks become free when it has booted again, or when you give its Node the taint out-of-service."
)
_EXEMPTIONS = "60-exempt.toml"
_LIKE_A_SECRET = re.compile(r"[\w+=-]{20,}")
_NO_SYSTEMD = "systemd does not run, so nothing was started; start enforcer-keeper and enforcerd before the kubelet"
_OWN_RULE_REMEDY = (
    f"give it a rule of its own first ({manual_page('policy')}): in mode off if only this node has it, "
    "otherwise with x-enforcer in fstab"
)


class MountedReadOnly(EnforcerError):
    """A pod reads a volume that it mounted before the gate was loaded."""


def _ask_server(store: StoreSettings, node: str) -> str:
    from enforcer.stores.kubernetes.connection import api

    return asyncio.run(api.check(store, node))


def _ask_identity(store: StoreSettings) -> tuple[str, list[str]]:
    from enforcer.stores.kubernetes.connection import api

    return asyncio.run(api.identity(store))


def _ask_nodes(store: StoreSettings) -> list[NodeRecord]:
    from enforcer.stores.kubernetes import preflight

    return asyncio.run(preflight.live_nodes(store))


@dataclass(frozen=True, slots=True)
class KubernetesSetupHost:
    """The machine being set up: its files below ``root``, and access to systemctl and the API server.

    Without systemd, ``runner`` is None.
    """

    root: Path
    runner: Runner | None
    ask_server: Callable[[StoreSettings, str], str] = _ask_server
    ask_identity: Callable[[StoreSettings], tuple[str, list[str]]] = _ask_identity
    ask_nodes: Callable[[StoreSettings], list[NodeRecord]] = _ask_nodes


def run(options: Namespace, output: Output, node: KubernetesSetupHost | None = None) -> int:
    """Run ``setup --kubernetes``, and return the exit code. Raises EnforcerError, OSError."""
    _check_options(options)
    node = node or _this_node()
    unit, file, access = _find_access(node, options.kubeconfig)
    audit = options.audit
    config, policy, planned = files.plan(node.root, access, unit, audit=audit)
    notes: list[str] = []
    is_first = not planned[-1].path.exists()
    with _temporary_store(access, config.store) as store:
        node.ask_server(store, access.node)
        others = PeerRecords(access.node, node.ask_nodes(store) if is_first and not audit else (), ())
    if _all_on_trial(others):
        audit = True
        config, policy, planned = files.plan(node.root, access, unit, audit=audit)
        notes.append(f"the live nodes only record ({format_names(others.live)}), so this one does too")
    notes += _check_rule(node.root, config, policy, planned[-1].path, audit=audit)
    if is_first:
        planned[-1:-1] = _exemptions(node.root, config, policy, planned[-1].path.with_name(_EXEMPTIONS))
    notes += boot_check.warnings_for_settings(config, node.root, policy)
    for proof, copied in (("client certificate", access.cert), ("token", access.token_file)):
        if isinstance(copied, bytes):
            notes.append(_NO_ROTATION.format(proof=proof, file=file))
    new = [each for each in planned if not each.is_up_to_date()]
    client = ControlClient(options.socket)
    changes_cluster = confirm_cluster.is_needed(config, client)
    commands = _commands(node.runner, changed=bool(new), client=client) if node.runner else ()
    mask = os.umask(0o022)
    try:
        files.write(new)
    finally:
        os.umask(mask)

    done: list[dict[str, str]] = []

    def report(action: str, what: str, lines: tuple[str, ...] = ()) -> None:
        done.append({"did": action, "what": what})
        for line in () if options.json else (f"{action:<6} {what}", *(f"{'':<9}{each}" for each in lines)):
            output.line(for_terminal(line, 4096), flush=True)

    report("read", str(file))
    for each in planned:
        report("wrote" if each in new else "kept", str(each.path), each.lines)
    if changes_cluster:
        notes += confirm_cluster.confirm(config, node.runner)
        report("ran", CONFIRM)
    for note in notes:
        report("note", note)
    if node.runner:
        for command in commands:
            PairServices(node.runner).run(command)
            report("ran", shlex.join(command))
        daemon_start.wait_until_joined(client, StoreKind.KUBERNETES, JOIN_TIMEOUT_S)
        for step in hold.as_steps(hold.rebuild_images(options.socket, node.root)):
            report(*step)
    else:
        report("note", _NO_SYSTEMD)
    if options.json:
        output.json({"schema": 1, "done": done})
    elif node.runner:
        output.line(f"{access.node} has joined. Its leases show in: kubectl get diskleases")
        output.line(_TAKEOVER)
    return Exit.OK


def joins_trial(given: Path | None, node: KubernetesSetupHost | None = None) -> bool:
    """Return True if a first set-up with this kubeconfig would find all live nodes on trial.

    It returns False if that is unknown.
    """
    node = node or KubernetesSetupHost(Path("/"), None)
    with contextlib.suppress(EnforcerError, OSError):
        unit, _, access = _find_access(node, given)
        config, _, _ = files.plan(node.root, access, unit, audit=True)
        with _temporary_store(access, config.store) as store:
            return _all_on_trial(PeerRecords(access.node, node.ask_nodes(store), ()))
    return False


def _all_on_trial(others: PeerRecords) -> bool:
    return others.all_on_trial(parse.parse(files.first_rule(audit=True)).digest)


def _find_access(node: KubernetesSetupHost, given: Path | None) -> tuple[str, Path, kubeconfig.KubeconfigAccess]:
    """Return the kubelet's unit, its kubeconfig, and the access settings in that file."""
    process = kubelet.running(node.root)
    file = given or process.kubeconfig or kubelet.usual_kubeconfig(node.root)
    access = _read_kubeconfig(file, process.environment)
    if not access.node:  # it need not be the host's name
        with _temporary_store(access) as store:
            access = replace(access, node=kubeconfig.node_of(f"the credential of {file}", *node.ask_identity(store)))
    return process.unit, file, access


@contextlib.contextmanager
def _temporary_store(
    access: kubeconfig.KubeconfigAccess, store: StoreSettings | None = None
) -> Iterator[StoreSettings]:
    """Yield store settings for trying these credentials, and explain a plug-in's failure.

    Only this command shows why a plug-in has failed, because that text may hold a secret.
    """
    from enforcer.stores.kubernetes.connection.exec_plugin import PluginFailed

    store = store or StoreSettings(StoreKind.KUBERNETES, endpoints=(access.endpoint,), server_name=access.server_name)
    try:
        with files.trial_store(store, access) as tried:
            yield tried
    except PluginFailed as error:
        message = _LIKE_A_SECRET.sub(LEFT_OUT, Redactor(()).redact(error.stderr.decode(errors="replace").strip()))
        last = for_terminal(message.rpartition("\n")[2], 400)
        hint = "fix the plug-in, or its args and env in the kubeconfig, and run this again"
        raise StoreUnavailable(f"{error}: {last}" if last else str(error), hint=hint) from None


def _check_options(options: Namespace) -> None:
    for name in ("root", "prefix", "boot_option", "pair", "host_id", "reserve"):
        if getattr(options, name):
            raise UsageError(f"--kubernetes cannot be used with --{name.replace('_', '-')}", hint="leave one out")


def _this_node() -> KubernetesSetupHost:
    if os.geteuid():
        raise PermissionRefused("only root may read the kubelet's key and write settings", hint="run it with sudo")
    if not units.has_systemd():
        return KubernetesSetupHost(Path("/"), None)
    daemon_start.check_unbound()
    return KubernetesSetupHost(Path("/"), run_command)


def _exemptions(root: Path, config: Settings, policy: Policy, file: Path) -> list[files.PlannedFile]:
    """Plan a file for the disks that all nodes write.

    A header alone does not count, because any pod can write one.
    """
    node = this_node.NodeSnapshot(this_node.devices(root, config), None, root=root)
    found = written_by_all.search(node, among=policy_file.can_have_rule).found
    proven = [each for each in found if each.proof]
    text = generate.exemptions_text(policy_file.exemptions(policy, proven), (rule.id for rule in policy.rules))
    lines = tuple(each.sentence for each in proven)
    return [files.PlannedFile(file, text.encode(), lines=lines)] if text and not file.exists() else []


def _check_rule(root: Path, config: Settings, policy: Policy, file: Path, *, audit: bool) -> list[str]:
    """Return the notes on the rule in ``file``. An existing file is kept, so ``audit`` cannot change it."""
    if not file.exists():
        return [*_check_own_mounts(root, config, policy, audit=audit), *([_ONLY_RECORDS] if audit else [])]
    modes = {rule.id: rule.mode for rule in policy.rules if Path(rule.file) == file}
    if audit and RuleMode.ENFORCE in modes.values():
        hint = "leave out --audit; or remove that file, and run this again"
        raise EnforcerError(f"{file} is there already, and has mode enforce", hint=hint)
    return [_ONLY_RECORDS] if modes.get(RULE) is RuleMode.AUDIT else []


def check_new_policy(root: Path, config: Settings, policy: Policy, *, before: Policy | None, has_joined: bool) -> None:
    """Check all rules of the Helm chart's policy as setup checks its own. Raises EnforcerError, OSError."""
    waiting = {os.path.realpath(line.target) for line in tables.read(root / "etc/fstab") if line.asks_for_gate}
    for device, mounted in _mounts(root, config):
        guarding = decide_guard(policy, device)
        if not guarding.guarded or guarding.default == "unknown":  # that is the state of a device, not a rule
            continue
        if targets := _own_targets(mounted):
            old = decide_guard(before, device) if before and has_joined else None
            was_enforced = old and old.guarded and not old.audit
            if not guarding.audit and not was_enforced and waiting.isdisjoint(targets):
                raise EnforcerError(_refused_at_boot(device, targets[0]), hint=_OWN_RULE_REMEDY)
        elif not has_joined:
            _check_reader(device, mounted)


def _check_own_mounts(root: Path, config: Settings, policy: Policy, *, audit: bool) -> Iterator[str]:
    """Check that the new rule would not refuse one of the node's own filesystems at boot.

    At the next boot, the new rule would refuse a filesystem of the node itself until the API server answers.

    In mode audit that is only a note. A reader's exclusive lease is an error there too: it binds the other nodes.
    """
    for device, mounted in _mounts(root, config):
        if decide_guard(policy, device).rule != RULE:
            continue
        if targets := _own_targets(mounted):
            what = _refused_at_boot(device, targets[0])
            if not audit:
                raise EnforcerError(what, hint=_OWN_RULE_REMEDY)
            yield f"{what} after its promotion; {_OWN_RULE_REMEDY}"
        else:
            _check_reader(device, mounted)


def _mounts(root: Path, config: Settings) -> Iterator[tuple[Device, list[mountinfo.MountinfoEntry]]]:
    """Yield each device that a rule can guard, with its mounts."""
    mounts = [(mount, _source(mount)) for mount in mountinfo.read(root / "proc/self/mountinfo")]
    for device in this_node.devices(root, config):
        if not device.system:
            yield device, [mount for mount, source in mounts if mount.dev == str(device.dev) or source == device.name]


def _own_targets(mounts: list[mountinfo.MountinfoEntry]) -> list[str]:
    return [os.fsdecode(mount.target) for mount in mounts if not _POD_MOUNT.search(mount.target)]


def _refused_at_boot(device: Device, target: str) -> str:
    return f"{device.name} holds {target}, which the new rule would refuse at the next boot"


def _check_reader(device: Device, mounts: list[mountinfo.MountinfoEntry]) -> None:
    """Raise if a pod has the device mounted read-only. Only a new mount can become a reader."""
    if any(b"ro" in mount.options.split(b",") for mount in mounts):
        what = f"a pod has {device.name} mounted read-only, and its exclusive lease would keep other readers out"
        raise MountedReadOnly(what, hint="run kubectl drain for this node first")


def _read_kubeconfig(file: Path, environment: Mapping[str, str]) -> kubeconfig.KubeconfigAccess:
    """Read a kubeconfig, and name any pasted character in the error.

    YAML takes such a character for part of a key or a value, so it can cause any error.
    """
    try:
        return kubeconfig.read(file, environment)
    except EnforcerError as error:
        text = (read_bytes(str(file), []) or b"").decode("utf-8-sig", "surrogateescape")
        if found := pasted.find_outside_comments(text):
            line, odd = found
            error.args = (f"{error}; {file}:{line} has {pasted.describe_character(odd)}",)
            error.hint = f"{pasted.remedy(odd)}; if it is meant, {error.hint}"
        raise


def _source(mount: mountinfo.MountinfoEntry) -> str:
    """Return the name of a mount's disk. A btrfs mount has a device number of its own."""
    return Path(os.fsdecode(mount.source)).resolve().name if mount.source.startswith(b"/dev/") else ""


def _commands(runner: Runner, *, changed: bool, client: ControlClient) -> tuple[Command, ...]:
    """List the commands that make the daemons run with these files.

    An earlier run may have stopped half way.
    """
    daemon_start.check_units(runner)
    if changed or text(mapping(daemon_start.status(client), "store"), "kind") != StoreKind.KUBERNETES:
        return ("systemctl", "daemon-reload"), *START_OURS
    return START_OURS[-1:] if daemon_start.needs_start(runner) else ()
