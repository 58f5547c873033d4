# SPDX-License-Identifier: GPL-2.0-or-later
"""Protect this node with leases in etcd, while its disks stay in use (``setup --etcd``).

All checks come first, and give a plan. Only then is anything changed.
"""

from __future__ import annotations

import os
import shlex
import sys
import time
from argparse import Namespace
from collections.abc import Callable, Mapping, Sequence, Set
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from enforcer.cli.commands import selftest
from enforcer.cli.planning import this_node
from enforcer.cli.planning.first_setup.other_nodes import PeerRecords
from enforcer.cli.setup import confirm_cluster, daemon_start, etcd_checks, hold, protection_plan
from enforcer.frontend.control_client import ControlClient
from enforcer.frontend.output import Output
from enforcer.health import answers
from enforcer.install import etcd_files, layout, units
from enforcer.install.kubernetes import files
from enforcer.install.kubernetes.files import PlannedFile
from enforcer.install.pair.services import START_OURS, Command, PairServices, Runner, run_command
from enforcer.model.findings import format_names
from enforcer.node.named_lease_file import read_named
from enforcer.policy.rules import can_refuse
from enforcer.settings import Settings, StoreKind
from enforcer.settings.changes import ApplyStep, change_of
from enforcer.settings.membership import ETCD_FILE
from enforcer.settings.readers import urls_in
from enforcer.settings.sections import CONFIRM
from enforcer.util.errors import REPORT_IT, EnforcerError, Exit, PermissionRefused, PrerequisiteMissing, UsageError
from enforcer.util.escape import for_terminal
from enforcer.util.json_fields import mapping, mappings, text, texts
from enforcer.util.manual import manual_page

if TYPE_CHECKING:
    from enforcer.stores.etcd.preflight import EtcdClusterNodes

_INCOMPATIBLE_OPTIONS = ("root", "prefix", "boot_option", "pair", "host_id", "reserve", "kubernetes", "kubeconfig")
_FILE_OPTIONS = ("ca", "cert", "key", "password_file")
_VOLATILE_DIRS = ("tmp", "var/tmp", "run", "dev", "proc")  # a file there is gone after this command, or after a reboot
_JOIN_TIMEOUT_S = 180.0
_LEASES_TIMEOUT_S = 20.0
_RELOAD: Command = ("systemctl", "reload", "enforcer-keeper", "enforcerd")
# About disks that were in use already.
_EXISTING_USE_CODES = ("two-writers", "unleased-use", "outdated-stack", "no-takeover")


@dataclass(frozen=True, slots=True)
class EtcdSetupHost:
    """The machine being set up: its files below ``root``, and access to systemctl and the kernel.

    ``run_selftest(socket)`` returns the holes that the self-test finds.
    """

    root: Path = Path("/")
    runner: Runner = run_command
    check_kernel: Callable[..., None] = etcd_checks.check_kernel
    run_selftest: Callable[[Path], list[str]] = selftest.find_holes


@dataclass(frozen=True, slots=True)
class _EtcdPlan:
    """The changes that the set-up will make.

    ``files`` are new or changed. ``members`` is None for a new cluster. ``changes_cluster`` means that the node leaves
    another one.
    """

    config: Settings
    members: EtcdClusterNodes | None
    files: Sequence[PlannedFile]
    kept: Sequence[Path]
    changes_cluster: bool
    commands: Sequence[Command]
    notes: Sequence[str]
    protected: protection_plan.ProtectionPlan

    @property
    def has_changes(self) -> bool:
        return bool(self.files or self.changes_cluster or self.commands or self.protected.idle_stacks)


class _StepLog:
    """Prints each step at once, or keeps it for the JSON."""

    def __init__(self, output: Output | None) -> None:
        self._output = output
        self.done: list[dict[str, object]] = []

    def add(self, action: str, what: object, lines: Sequence[str] = ()) -> None:
        self.done.append({"did": action, "what": str(what), **({"lines": list(lines)} if lines else {})})
        if self._output:
            for line in (f"{action:<8}{what}", *(f"{'':<10}{each}" for each in lines)):
                self._output.line(for_terminal(line, 4096), flush=True)


def run(options: Namespace, output: Output, node: EtcdSetupHost | None = None) -> int:
    """Run ``setup --etcd``, and return the exit code. Raises EnforcerError, OSError."""
    _check_options(options)
    node = node or _this_node()
    client = ControlClient(options.socket)
    plan = _plan(options, node, client)
    if plan.protected.idle_stacks and not (options.yes or options.dry_run):
        protection_plan.offer_to_stop(plan.protected, Output(sys.stderr) if options.json else output)
        agreed, plan = plan.protected.commands, _plan(options, node, client)  # the answer may have taken hours
        if not {*plan.protected.commands} <= {*agreed}:
            raise EnforcerError("nothing was changed, because the node's stacks have changed", hint="run this again")
    report = _StepLog(None if options.json else output)
    cluster = plan.config.store.cluster
    report.add("checked", "this machine can enforce")
    report.add("checked", f"etcd has a quorum, and this node may write the keys of {cluster}")
    for path in plan.kept:
        report.add("kept", path)
    rebuilt: Sequence[str] = ()
    if options.dry_run:
        _show(plan, report)
    else:
        _apply(plan, node, report)
        daemon_start.wait_until_joined(client, StoreKind.ETCD, _JOIN_TIMEOUT_S)
        if holes := node.run_selftest(options.socket):
            hint = f"do not rely on this node; see enforcer selftest, and if the hole stays, {REPORT_IT}"
            raise EnforcerError(f"this node is set up, but the gate has a hole: {format_names(holes)}", hint=hint)
        report.add("checked", "the self-test finds no hole in the gate")
        _report_uses(client, plan, report)
        outcome = hold.rebuild_images(options.socket, node.root)
        rebuilt = outcome.rebuilt
        for step in hold.as_steps(outcome):
            report.add(*step)
    status = {} if options.dry_run else daemon_start.status(client)
    if options.json:
        changed = plan.has_changes or bool(rebuilt)
        ending = protection_plan.as_json(plan.protected.policy, plan.config, status)
        ending["others_record"] = plan.protected.others_on_trial
        output.json({"schema": 1, "changed": changed, "dry_run": options.dry_run, "done": report.done, **ending})
    else:
        output.line(for_terminal(_describe_outcome(plan, rebuilt, dry_run=options.dry_run), 1024))
        if plan.has_changes and plan.members is None and not options.dry_run:
            output.line("On the other nodes, run this without --new.")
            output.line("A disk counts as shared once two nodes that see it have joined.")
        for line in () if options.dry_run else protection_plan.last_lines(plan.protected.policy, plan.config, status):
            output.line(line)
    return Exit.OK


def _check_options(options: Namespace) -> None:
    for name in _INCOMPATIBLE_OPTIONS:
        if getattr(options, name) not in (None, False):
            raise UsageError(f"--etcd cannot be used with --{name.replace('_', '-')}", hint="leave that out")
    if options.config and not os.path.isfile(options.config):  # noqa: PTH113, is_file() raises for a long name
        raise UsageError(f"--config names no file: {options.config}", hint="give the path of a file on this node")
    if not options.cluster:
        raise UsageError("--etcd needs --cluster", hint="add --cluster NAME, with the same name on all nodes")
    if ":" in (options.username or "") or "@" in "".join(options.etcd):  # as etcdctl and curl take them
        hint = "put it into a file, and add --username USER --password-file FILE"
        raise UsageError("this command line takes no password, and no user in a URL", hint=hint)


def _this_node() -> EtcdSetupHost:
    if os.geteuid():
        raise PermissionRefused("only root may set up a node", hint="run it with sudo")
    if not units.has_systemd():
        hint = f"write [store] yourself ({manual_page('etcd')}), and start enforcer-keeper and enforcerd"
        raise PrerequisiteMissing("systemd does not run, so nothing could be started", hint=hint)
    return EtcdSetupHost()


def _store_keys(options: Namespace, root: Path) -> dict[str, object]:
    """Turn the options into keys of [store].

    Files stay where they are, and links stay links, so that renewed files take effect.
    """
    urls = [url.removesuffix("/") for word in options.etcd for url in urls_in(word)]
    keys: dict[str, object] = {"kind": "etcd", "cluster": options.cluster, "endpoints": list(dict.fromkeys(urls))}
    for key in ("ca", "cert", "key", "server_name", "username", "password_file"):
        if (value := getattr(options, key)) is not None:
            keys[key] = _persistent_file(key, value, root) if key in _FILE_OPTIONS else value
    if odd := next((word for word in (*urls, *keys.values()) if isinstance(word, str) and not word.isprintable()), ""):
        raise UsageError(f"{odd!a} has a character that no setting may have", hint="type it again")
    return keys


def _persistent_file(key: str, typed: Path, root: Path) -> str:
    path = Path(os.path.abspath(typed))  # noqa: PTH100, resolve() would follow links
    option = f"--{key.replace('_', '-')}"
    if not os.path.isfile(path):  # noqa: PTH113, is_file() raises for a long name, and the error would show it
        shown = "" if key == "password_file" else f": {path}"  # it may be the password itself
        raise UsageError(f"{option} names no file{shown}", hint="give the path of a file on this node")
    for each in (path, path.parent.resolve() / path.name, path.resolve()):  # /var/run is a link, and so may the file be
        if any(each.is_relative_to(root.resolve() / place) for place in _VOLATILE_DIRS):
            message = f"the daemons read {each} at each boot, and it may be gone then"
            raise UsageError(message, hint="copy it to /etc/enforcer, and name that copy")
    return str(path)


def _plan(options: Namespace, node: EtcdSetupHost, client: ControlClient) -> _EtcdPlan:
    """Run all checks, the quick ones first, and return the plan. Raises EnforcerError, OSError."""
    keys = _store_keys(options, node.root)
    wanted = etcd_files.plan_settings(node.root / layout.SETTINGS.lstrip("/"), keys, {})
    stated = wanted.stated  # by the node's own file, also with --config
    if options.config:
        wanted = etcd_files.plan_settings(options.config, keys, {})
    has_joined = Path(wanted.chosen.paths.state_dir, ETCD_FILE).exists()
    is_first = not has_joined or stated.get("kind") != StoreKind.ETCD
    if is_first and (more := protection_plan.settings_beside_pacemaker(node.root, wanted.file.path, has_session=True)):
        wanted = etcd_files.plan_settings(wanted.file.path, keys, more)
    config = wanted.chosen
    daemon_start.check_units(node.runner)
    found = etcd_checks.read_store(config)
    notes = [*etcd_checks.endpoint_notes(config, found), *etcd_checks.machine_warnings(node.root)]
    if found.members is not None:
        etcd_checks.check_name_is_free(config, found.members, node.root)
    elif not options.new:
        raise etcd_checks.no_such_cluster_error(config, found)
    if stated.get("cluster") != config.store.cluster:
        etcd_checks.check_luns_are_free(config, found, this_node.devices(node.root, config))
    status = daemon_start.status(client)
    moves = confirm_cluster.is_needed(config, client)
    others = PeerRecords(config.node.name, found.members.records if found.members else (), found.leases)
    protected = protection_plan.plan(options, node.root, config, others, is_first=is_first)
    policy, devices, kept = protected.policy, protected.node.devices, [*protected.kept]
    new = [*protected.files]  # before the settings: without it, the shipped policy refuses the LUNs that others see
    notes += protected.notes
    if not new:
        notes += etcd_checks.check_luns_have_rules(policy, found.members, config.node.name, devices)
        notes += etcd_checks.kept_policy_notes(policy) if not status else ()
    notes += etcd_checks.other_cluster_notes(config, found)
    if wanted.file.is_up_to_date():
        kept.append(wanted.file.path)
    else:
        new.append(wanted.file)
    notes += etcd_checks.next_boot_notes(policy, devices, node.root)
    is_first_tls = bool(config.store.ca) and not stated.get("ca")  # a running keeper then lacks OpenSSL
    commands = _commands(node.runner, status, changed=bool(new), restarts=moves or is_first_tls)
    if START_OURS[0] in commands:
        _check_restart(config, status, node)
    node.check_kernel(loaded=bool(status))
    return _EtcdPlan(config, found.members, new, kept, moves, commands, notes, protected)


def _commands(runner: Runner, status: Mapping[str, object], *, changed: bool, restarts: bool) -> tuple[Command, ...]:
    """List the commands that make the daemons run with these files.

    An earlier run may have stopped half way.
    """
    pending = {text(each, "setting") for each in mappings(status, "pending")}
    on_etcd = text(mapping(status, "store"), "kind") == StoreKind.ETCD
    if restarts or not on_etcd or pending & {"store.cluster", "store.endpoints"}:
        return START_OURS
    commands = [START_OURS[-1]] if daemon_start.needs_start(runner) else []
    if changed or any(name.startswith("store") for name in texts(mapping(status, "files"), "not_reloaded")):
        commands.append(_RELOAD)
    return tuple(commands)


def _check_restart(config: Settings, status: Mapping[str, object], node: EtcdSetupHost) -> None:
    """Check that a restart of the running daemons ends no use.

    A restart applies the whole file, and not only our keys.
    """
    kind = text(mapping(status, "store"), "kind")
    if kind == StoreKind.ETCD:
        names = (text(each, "setting") for each in mappings(status, "pending"))
        for name in (name for name in names if not name.startswith("store.")):
            if change_of(name).step in (ApplyStep.DRAIN, ApplyStep.REBOOT):
                message = f"the daemons need a restart, and that would also apply the changed {name}"
                raise EnforcerError(message, hint="apply that first; to see how: enforcer status")
    elif kind == StoreKind.SQLITE and any(named.token for named in read_named(Path(config.paths.run_dir))):
        raise EnforcerError("a named lease is held here, and etcd would not know it", hint="enforcer lease list")
    if node.root == Path("/"):
        daemon_start.check_unbound()


def _show(plan: _EtcdPlan, report: _StepLog) -> None:
    for stop in plan.protected.commands:
        report.add("run", shlex.join(stop))
    for file in plan.files:
        report.add("write", file.path, file.lines)
    for command in (*[CONFIRM] * plan.changes_cluster, *map(shlex.join, plan.commands)):
        report.add("run", command)
    for note in plan.notes:
        report.add("note", note)


def _apply(plan: _EtcdPlan, node: EtcdSetupHost, report: _StepLog) -> None:
    for command in plan.protected.commands:
        PairServices(node.runner).run(command)
        report.add("ran", shlex.join(command))
    mask = os.umask(0o022)
    try:
        files.write(plan.files)
    finally:
        os.umask(mask)
    for file in plan.files:
        report.add("wrote", file.path, file.lines)
    for note in plan.notes:
        report.add("note", note)
    if plan.changes_cluster:
        notes = confirm_cluster.confirm(plan.config, node.runner)
        report.add("ran", CONFIRM, notes)
    for command in plan.commands:
        PairServices(node.runner).run(command)
        report.add("ran", shlex.join(command))


def _report_uses(client: ControlClient, plan: _EtcdPlan, report: _StepLog) -> None:
    """Report this node's leases, and the disks in use that have none or need attention."""
    begins = plan.protected.files and can_refuse(plan.protected.policy)
    shared = {*(plan.protected.node.seen or ())} if begins else set()
    end = time.monotonic() + _LEASES_TIMEOUT_S
    while (waiting := _without_lease(who := client.ask("who"))) or _is_claimed(who, shared):
        if time.monotonic() > end:
            break
        time.sleep(0.5)
    for lease in mappings(who, "leases"):
        if text(mapping(lease, "holder"), "boot_id") == text(who, "boot_id"):
            report.add("holds", text(lease, "resource"))
    for name in waiting:
        report.add("note", f"{name} is in use, and has no lease yet; to see why: enforcer who")
    for found in answers.findings(daemon_start.status(client)):
        if found.code in _EXISTING_USE_CODES:
            report.add("note", f"{found.message}; {found.remedy}")


def _without_lease(who: Mapping[str, object]) -> list[str]:
    """List the guarded devices in use whose lease the daemon's next round may take."""
    used = (each for each in mappings(who, "devices") if text(each, "in_use") and not each.get("reader"))
    return [text(each, "name") for each in used if text(each, "state") not in ("unguarded", "live", "elsewhere")]


def _is_claimed(who: Mapping[str, object], shared: Set[str]) -> bool:
    """Return True if a node has yet to give up its claim on one of these LUNs.

    Until then, this node is refused there.
    """
    guarded = (each for each in mappings(who, "devices") if text(each, "state") != "unguarded")
    devices = (each for each in guarded if any(name.partition("/")[0] in shared for name in texts(each, "resources")))
    return any(texts(each, "claimed_by") or not texts(each, "seen_by") for each in devices)


def _describe_outcome(plan: _EtcdPlan, rebuilt: Sequence[str], *, dry_run: bool) -> str:
    name = plan.config.node.name
    cluster = plan.config.store.cluster
    if not plan.has_changes:
        return f"{name} is in the cluster {cluster}, and there was nothing {'else ' * bool(rebuilt)}to change."
    if dry_run:
        return f"{name} would {'join' if plan.members else 'create'} the cluster {cluster}. Nothing was changed."
    if plan.members is None:
        return f"{name} has created the cluster {cluster}."
    return f"{name} has joined the cluster {cluster}."
