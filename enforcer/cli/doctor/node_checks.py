# SPDX-License-Identifier: GPL-2.0-or-later
"""The checks of ``doctor`` beyond the kernel: settings, policy, certificates and lease store."""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import sys
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from enforcer import settings
from enforcer.boot.fstab import garbled, tables
from enforcer.frontend.control_client import ControlClient
from enforcer.install import layout
from enforcer.install.node import on_own_filesystem
from enforcer.linux import mountinfo, selinux
from enforcer.linux.processes import yama
from enforcer.linux.switch import start_advice
from enforcer.model.findings import Finding, finding
from enforcer.policy import parse
from enforcer.policy.checks import mask_warnings
from enforcer.policy.document import Problem
from enforcer.settings import Settings, StoreKind, StoreSettings
from enforcer.util.errors import EnforcerError, NotRunning
from enforcer.util.escape import from_bytes
from enforcer.util.json_fields import mapping, text
from enforcer.util.plural import counted
from enforcer.util.redact import only_program

STORE_TIMEOUT_S = 5.0

SELINUX_NAME = "SELinux label"
_SELINUX_REMEDY = "if its journal then says that the label failed, allow it in the SELinux policy"


@dataclass(frozen=True, slots=True)
class DoctorCheck:
    """The result of one check: its name, what was found, and the remedy if there is a problem."""

    name: str
    ok: bool
    sentence: str
    remedy: str = ""


def check(config: Path | None, client: ControlClient) -> list[DoctorCheck]:
    """Run all checks that the settings call for."""
    try:
        node_settings = settings.load(config)
    except EnforcerError as error:
        return [DoctorCheck("settings", False, str(error).splitlines()[0], "enforcer config check")]
    found = [
        DoctorCheck(
            "settings",
            True,
            f"{node_settings.file} is in order" if node_settings.file else "there is no file: the defaults",
        )
    ]
    if node_settings.change:
        found = [DoctorCheck("settings", False, str(node_settings.change), node_settings.change.remedy)]
    found += _warnings("settings", node_settings.warnings[1:] if node_settings.change else node_settings.warnings)
    never_matching: list[Problem] = []
    found.append(_run_check("policy", lambda: _check_policy(node_settings, never_matching), "enforcer policy check"))
    found += _warnings("policy", never_matching)
    if node_settings.store.ca:
        found.append(
            _run_check("certificates", lambda: _check_certificates(node_settings.store), "enforcer config check")
        )
    member_findings: list[Finding] = []
    store = _run_check(
        "lease store", lambda: _check_store(node_settings, client, member_findings), "see [store] in enforcer.toml(5)"
    )
    found.append(
        replace(store, remedy=next((x.remedy for x in member_findings if x.code == "endpoint-down"), store.remedy))
    )
    found += _expiring_certificates(node_settings.store, member_findings)
    if node_settings.store.kind is not StoreKind.SQLITE:
        found.append(check_machine_identity())
    if node_settings.store.kind is StoreKind.KUBERNETES:
        found += kubelet_checks(node_settings)
    if node_settings.store.kind is StoreKind.SANLOCK:
        from enforcer.cli.doctor.sanlock_checks import node_warnings
        from enforcer.install.pair import links
        from enforcer.install.pair.services import PairServices

        found += [
            DoctorCheck("sanlock", True, *each)
            for each in node_warnings(PairServices(), Path(node_settings.paths.run_dir))
        ]
        found += [DoctorCheck("lock LUN", True, *each) for each in links.warnings(node_settings.store.device)]
    if label := selinux_finding(Path(node_settings.paths.run_dir)):
        found.append(DoctorCheck(SELINUX_NAME, *label))
    found += check_ptrace_scope()
    return [
        *found,
        *_check_pinned_gate(Path(node_settings.paths.bpffs)),
        *check_storage_fencing(),
        *_check_start_order(node_settings),
        *check_fstab(),
    ]


def check_ptrace_scope(root: Path = Path("/")) -> list[DoctorCheck]:
    """Warn of a kernel that hides the arguments of ioctls from the daemon."""
    sentence = (
        f"{yama.SETTING} hides device-mapper tables and ZFS commands from enforcerd, "
        "so multipath, LVM, LUKS and ZFS are refused on guarded disks, and all tables while a guarded map is in use"
    )
    return [DoctorCheck("ptrace_scope", True, sentence, yama.REMEDY)] if yama.hides_memory(root) else []


def _check_pinned_gate(pins: Path) -> list[DoctorCheck]:
    """Find a gate that is in force only for a part of this node."""
    from enforcer.kernel import program

    try:
        names = program.misplaced_programs(pins)
    except (EnforcerError, OSError):
        return []  # only root may read it
    sentence = f"the host's root control group lacks {' and '.join(names)}, so some processes are not guarded"
    return [DoctorCheck("pinned gate", False, sentence, "restart enforcerd on the host")] if names else []


def check_storage_fencing(configuration: Callable[[], bytes] | None = None) -> list[DoctorCheck]:
    """Warn of a Pacemaker that fences by keys of its own. Such a fencing frees no lease."""
    from enforcer.cli.planning.survey import cluster_configuration
    from enforcer.cluster.pacemaker.pacemaker_fencing import read_fence_devices
    from enforcer.cluster.pacemaker.pacemaker_xml import UnreadableOutput

    try:
        xml = (configuration or cluster_configuration)()
        agents = read_fence_devices(xml).key_only_agents() if xml else []
    except (EnforcerError, UnreadableOutput):
        return []  # it is installed, and does not run
    if not agents:
        return []
    sentence = f"Pacemaker fences by {' and '.join(agents)}, which frees no lease: a failover waits for a person"
    remedy = "use fence_enforcer with [lost] reservation instead, or add a power agent to the same fencing level"
    return [DoctorCheck("fencing", True, sentence, remedy)]


def check_fstab(root: Path = Path("/")) -> list[DoctorCheck]:
    """Check the lines of fstab and crypttab that name the gate, and warn of pasted characters in any line."""
    try:
        lines = [*tables.read(root / "etc/fstab"), *tables.read_crypttab(root / "etc/crypttab")]
    except OSError as error:
        return [DoctorCheck("fstab", True, f"it cannot be read: {error.strerror}")]
    found = [
        DoctorCheck("fstab", False, f"{line.location} does not wait for the gate: {why}", remedy)
        for line, problem in tables.problems(lines, sys.prefix).items()
        for why, remedy in _fstab_errors(line, problem)
    ]
    odd = [DoctorCheck("fstab", True, each.message, each.remedy) for each in garbled.read(root)]
    if found or not (
        ours := [line.location if line.unlocks else str(line.number) for line in lines if line.asks_for_gate]
    ):
        return [*odd, *found]
    if not any((root / path.lstrip("/")).exists() for path in (layout.GENERATOR, layout.CHART_GENERATOR)):
        return [*odd, DoctorCheck("fstab", False, f"{layout.GENERATOR} is missing", "enforcer setup")]
    return [*odd, DoctorCheck("fstab", True, f"these lines wait for the gate: {', '.join(ours)}")]


def _fstab_errors(line: tables.BootLine, problem: str) -> Iterator[tuple[str, str]]:
    """Yield each error in a line with its remedy."""
    if line.asks_for_gate and problem:
        yield problem, f"change that, or take the option out of line {line.number}"
    for option in line.options:
        if option != tables.OPTION and re.match(r"x-(systemd\.|mount[-.])?enforce", option, re.IGNORECASE):
            yield f"there is no option {option}", f"write {tables.OPTION}"


def check_machine_identity(root: Path = Path("/")) -> DoctorCheck:
    """Check that the machine has a hardware identity.

    A machine without one works, so the check passes. Its remedy makes it a warning.
    """
    from enforcer.linux.hardware import hardware_identity

    try:
        if identity := hardware_identity(root):
            return DoctorCheck("machine identity", True, f"{identity}: a new boot frees the leases of the one before")
    except PermissionError:
        return DoctorCheck("machine identity", True, "only root can read it")
    return DoctorCheck(
        "machine identity",
        True,
        "missing or a placeholder: after a crash, a reboot does not free this node's leases",
        "give the machine a UUID of its own in the firmware or the hypervisor, or set up fencing",
    )


def kubelet_checks(node_settings: Settings, root: Path = Path("/")) -> list[DoctorCheck]:
    """Check that this node has its credential's name, and that the kubelet's unit waits for the gate."""
    from enforcer.install.kubernetes import files, kubelet
    from enforcer.stores.http.certificates import identity

    def known_as() -> str:
        if not node_settings.store.cert:
            from enforcer.stores.kubernetes.connection import api

            return asyncio.run(api.identity(node_settings.store))[0]
        try:
            return identity(Path(node_settings.store.cert).read_bytes())[0]
        except ValueError:
            raise EnforcerError(f"{node_settings.store.cert} holds no certificate") from None

    def name() -> str:
        proof = "certificate" if node_settings.store.cert else "credential"
        if (user := known_as()) != f"system:node:{node_settings.node.name}":
            raise EnforcerError(f"this node is called {node_settings.node.name}, but its {proof} is that of {user}")
        return f"{node_settings.node.name}, as in its {proof}"

    found = [_run_check("node name", name, "remove name from [node], and run enforcer setup --kubernetes")]
    if unit := kubelet.running(root).unit:
        order = root / files.ORDER
        ordered = order.exists() and f"{unit}.service" in re.split(r"[=\s]", order.read_text(errors="replace"))
        sentence = f"{unit}.service {'starts after' if ordered else 'may mount before'} the gate"
        remedy = "" if ordered else f"write [Unit] and Before={unit}.service into /{files.ORDER}"
        found.append(DoctorCheck("kubelet", True, sentence, remedy))
    return found


def _check_start_order(node_settings: Settings) -> list[DoctorCheck]:
    """Check that enforcerd does not start before its directories are mounted.

    The installation chose the order by the mounts of that day, and without the settings.
    """
    if not Path(layout.EARLY).exists() or os.path.lexists(layout.NOT_EARLY):
        return []
    needed = (node_settings.paths.state_dir, node_settings.paths.log_dir, *node_settings.paths.policy_dirs)
    if not (apart := next(filter(on_own_filesystem, needed), "")):
        return []
    sentence = f"enforcerd starts before the filesystem of {apart} is mounted"
    return [
        DoctorCheck(
            "start order", False, sentence, f"write [Unit] and RequiresMountsFor={apart} into {layout.NOT_EARLY}"
        )
    ]


def _run_check(name: str, attempt: Callable[[], str], remedy: str) -> DoctorCheck:
    try:
        return DoctorCheck(name, True, attempt())
    except (EnforcerError, OSError) as error:
        message = f"{error.filename}: {error.strerror}" if isinstance(error, OSError) and error.filename else str(error)
        return DoctorCheck(name, False, message.partition("\n")[0], getattr(error, "hint", "") or remedy)


def _warnings(name: str, problems: Iterable[Problem]) -> list[DoctorCheck]:
    """Turn problems into checks that pass. Their remedies make them warnings."""
    return [DoctorCheck(name, True, f"{each.file}:{each.line}: {each.message}", each.remedy) for each in problems]


def _check_policy(node_settings: Settings, warnings: list[Problem]) -> str:
    """Load the policy, and add the masks that match nothing to ``warnings``."""
    policy = parse.load(node_settings.paths.policy_dirs)
    warnings += mask_warnings.warnings(policy)
    return f"it is in order, and has {counted(len(policy.rules), 'rule')}"


def _check_certificates(store: StoreSettings) -> str:
    from enforcer.stores.http.tls import TlsFiles, first_expiry

    first = first_expiry(TlsFiles(store.ca, store.cert, store.key, store.server_name))
    return f"{first[1]} ends first, on {first[0]:%Y-%m-%d}" if first else "they can be read"


def _expiring_certificates(store: StoreSettings, member_findings: list[Finding]) -> list[DoctorCheck]:
    from enforcer.stores.http.certificates import expiry_findings

    found = (each for each in (*expiry_findings(store), *member_findings) if each.code == "certificate-expires")
    return [DoctorCheck("certificates", True, each.message, each.remedy) for each in found]


def _check_store(node_settings: Settings, client: ControlClient, member_findings: list[Finding] | None = None) -> str:
    """Query the store, and add the findings about etcd's members to ``member_findings``.

    The other stores cannot be queried without joining them, so the daemon is asked instead if it runs.
    """
    store = node_settings.store
    if store.kind is StoreKind.ETCD:
        return asyncio.run(_check_etcd(store, [] if member_findings is None else member_findings))
    if store.kind is StoreKind.KUBERNETES:
        from enforcer.stores.kubernetes.connection import api

        return asyncio.run(api.check(store, node_settings.node.name))
    try:
        store_status = mapping(client.ask("status"), "store")
    except NotRunning:
        store_status = {}
    if text(store_status, "kind") == store.kind:
        if store_status.get("reachable") is not True:
            raise EnforcerError(
                f"enforcerd does not reach it: {text(store_status, 'detail', 1024)}", hint="enforcer status"
            )
        return f"{store.kind} answers enforcerd"
    if store.kind is StoreKind.SANLOCK:
        return asyncio.run(_check_sanlock(store))
    if store.kind is StoreKind.SQLITE:
        return "a file on this node, which knows no other node, and keeps none from an md array or a ZFS pool"
    if store.command and not shutil.which(store.command[0]):
        raise EnforcerError(f"{only_program(store.command[0])} is not a program")
    if store.socket and not Path(store.socket).is_socket():
        raise EnforcerError(f"{store.socket} is not a socket")
    return "it is there; only enforcerd can ask it"


async def _check_etcd(store: StoreSettings, member_findings: list[Finding]) -> str:
    from enforcer.stores.etcd.connection import api, endpoints
    from enforcer.stores.etcd.connection.access import EtcdAccess
    from enforcer.stores.etcd.records import KeyLayout

    access = EtcdAccess(store)
    try:
        await api.Etcd(access).read([api.get(KeyLayout(store.cluster).nodes)], budget_s=STORE_TIMEOUT_S)
    finally:
        await access.close()
    probes = await endpoints.probe_all(store)
    down = {url: probe.error for url, probe in probes.items() if probe.error}
    member_findings += [*endpoints.certificate_findings(probes), *(finding("endpoint-down", url) for url in down)]
    but = "".join(f"; but {url} does not answer: {why}" for url, why in down.items())
    return f"etcd has a quorum, and this node may read the keys of {store.cluster}{but}"


async def _check_sanlock(store: StoreSettings) -> str:
    from enforcer.stores.sanlock.client import LockSpace, SanlockDaemon

    Path(store.device).stat()
    space = LockSpace(store.cluster, store.device, store.host_id, int(store.io_timeout_s))
    await SanlockDaemon().is_joined(space, budget_s=STORE_TIMEOUT_S)
    return f"sanlock answers, and {store.device} is there"


def selinux_finding(run_dir: Path, mounts: Path = mountinfo.OWN) -> tuple[bool, str, str] | None:
    """Check the upcall mount's label, and return the result, a message and the remedy.

    Confined callers need it to ask the daemon. The result is True if all is in order. It returns None on a machine
    without an SELinux policy.
    """
    policy = selinux.loaded_policy()
    if policy is None:
        return None
    from enforcer.kernel.abi import SERVED, UPCALL

    mode = f"SELinux is {'enforcing' if policy.enforcing else 'permissive'}"
    where = run_dir.resolve() / UPCALL
    places = (os.fsencode(where / SERVED), os.fsencode(where))  # the second: a daemon of the first version
    found = [mount for mount in mountinfo.read(mounts) if mount.target in places and mount.fstype == b"fuse"]
    if not found:
        return True, f"{mode}; enforcerd labels its upcall mount when it starts", ""
    if label := re.search(rb'(?:^|,)context=("[^"]*"|[^,]*)', found[-1].options):
        return True, f"{mode}, and the upcall mount is {from_bytes(label[1])}", ""
    harm = f"some confined callers {'are' if policy.enforcing else 'would be'} refused free disks"
    restart = start_advice(usual="systemctl restart enforcerd")
    return not policy.enforcing, f"{mode}, and the upcall mount has no label: {harm}", f"{restart}; {_SELINUX_REMEDY}"
