# SPDX-License-Identifier: GPL-2.0-or-later
"""What ``enforcer doctor`` tries beside the kernel: settings, policy, certificates and the lease store."""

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
from enforcer.cli.doctor import selinux_check
from enforcer.frontend.control_client import Client
from enforcer.install import layout
from enforcer.install.node import on_own_filesystem
from enforcer.linux.processes import yama
from enforcer.model.findings import Finding, finding
from enforcer.policy import parse
from enforcer.policy.checks import never
from enforcer.policy.document import Problem
from enforcer.settings import Settings, Store, StoreKind
from enforcer.util.errors import EnforcerError, NotRunning
from enforcer.util.json_fields import mapping, text
from enforcer.util.plural import counted
from enforcer.util.redact import only_program

ANSWER_S = 5.0


@dataclass(frozen=True, slots=True)
class Check:
    """What was tried, what was found, and what to do if that is not in order."""

    name: str
    ok: bool
    sentence: str
    remedy: str = ""


def check(config: Path | None, client: Client) -> list[Check]:
    """All that the settings call for."""
    try:
        chosen = settings.load(config)
    except EnforcerError as error:
        return [Check("settings", False, str(error).splitlines()[0], "enforcer config check")]
    found = [Check("settings", True, f"{chosen.file} is in order" if chosen.file else "there is no file: the defaults")]
    if chosen.change:
        found = [Check("settings", False, str(chosen.change), chosen.change.remedy)]
    found += _warnings("settings", chosen.warnings[1:] if chosen.change else chosen.warnings)
    never_matching: list[Problem] = []
    found.append(_tried("policy", lambda: _policy(chosen, never_matching), "enforcer policy check"))
    found += _warnings("policy", never_matching)
    if chosen.store.ca:
        found.append(_tried("certificates", lambda: _certificates(chosen.store), "enforcer config check"))
    ahead: list[Finding] = []
    store = _tried("lease store", lambda: _store(chosen, client, ahead), "see [store] in enforcer.toml(5)")
    found.append(replace(store, remedy=next((x.remedy for x in ahead if x.code == "endpoint-down"), store.remedy)))
    found += _expiring(chosen.store, ahead)
    if chosen.store.kind is not StoreKind.SQLITE:
        found.append(machine_identity())
    if chosen.store.kind is StoreKind.KUBERNETES:
        found += kubelet_checks(chosen)
    if chosen.store.kind is StoreKind.SANLOCK:
        from enforcer.cli.doctor.sanlock_checks import of_node
        from enforcer.install.pair import links
        from enforcer.install.pair.services import Services

        found += [Check("sanlock", True, *each) for each in of_node(Services(), Path(chosen.paths.run_dir))]
        found += [Check("lock LUN", True, *each) for each in links.warnings(chosen.store.device)]
    if label := selinux_check.finding(Path(chosen.paths.run_dir)):
        found.append(Check(selinux_check.NAME, *label))
    found += callers_memory()
    return [*found, *_pinned_gate(Path(chosen.paths.bpffs)), *storage_fencing(), *_start_order(chosen), *fstab()]


def callers_memory(root: Path = Path("/")) -> list[Check]:
    """Warn of a kernel that hides the arguments of ioctls from the daemon."""
    sentence = (
        f"{yama.SETTING} hides device-mapper tables and ZFS commands from enforcerd, "
        "so multipath, LVM, LUKS and ZFS are refused on guarded disks, and all tables while a guarded map is in use"
    )
    return [Check("ptrace_scope", True, sentence, yama.REMEDY)] if yama.hides_memory(root) else []


def _pinned_gate(pins: Path) -> list[Check]:
    """Find a gate that is in force only for a part of this node."""
    from enforcer.kernel import program

    try:
        names = program.misplaced(pins)
    except (EnforcerError, OSError):
        return []  # only root may look
    sentence = f"the host's root control group lacks {' and '.join(names)}, so some processes are not guarded"
    return [Check("pinned gate", False, sentence, "restart enforcerd on the host")] if names else []


def storage_fencing(configuration: Callable[[], bytes] | None = None) -> list[Check]:
    """Warn of a Pacemaker that fences by keys of its own. Such a fencing frees no lease."""
    from enforcer.cli.planning.survey import cluster_configuration
    from enforcer.cluster.pacemaker.pacemaker_fencing import read_fence_devices
    from enforcer.cluster.pacemaker.pacemaker_xml import Unreadable

    try:
        said = (configuration or cluster_configuration)()
        agents = read_fence_devices(said).by_keys_alone() if said else []
    except (EnforcerError, Unreadable):
        return []  # it is installed, and does not run
    if not agents:
        return []
    sentence = f"Pacemaker fences by {' and '.join(agents)}, which frees no lease: a failover waits for a person"
    remedy = "use fence_enforcer with [lost] reservation instead, or add a power agent to the same fencing level"
    return [Check("fencing", True, sentence, remedy)]


def fstab(root: Path = Path("/")) -> list[Check]:
    """Check the lines of fstab and crypttab that name the gate, and warn of pasted characters in any line."""
    try:
        lines = [*tables.read(root / "etc/fstab"), *tables.read_crypttab(root / "etc/crypttab")]
    except OSError as error:
        return [Check("fstab", True, f"it cannot be read: {error.strerror}")]
    found = [
        Check("fstab", False, f"{line.place} does not wait for the gate: {why}", remedy)
        for line, trouble in tables.troubles(lines, sys.prefix).items()
        for why, remedy in _fstab_mistakes(line, trouble)
    ]
    odd = [Check("fstab", True, each.message, each.remedy) for each in garbled.read(root)]
    if found or not (ours := [line.place if line.unlocks else str(line.number) for line in lines if line.ours]):
        return [*odd, *found]
    if not any((root / path.lstrip("/")).exists() for path in (layout.GENERATOR, layout.CHART_GENERATOR)):
        return [*odd, Check("fstab", False, f"{layout.GENERATOR} is missing", "enforcer setup")]
    return [*odd, Check("fstab", True, f"these lines wait for the gate: {', '.join(ours)}")]


def _fstab_mistakes(line: tables.Line, trouble: str) -> Iterator[tuple[str, str]]:
    """Yield each mistake of a line with its remedy."""
    if line.ours and trouble:
        yield trouble, f"change that, or take the option out of line {line.number}"
    for option in line.options:
        if option != tables.OPTION and re.match(r"x-(systemd\.|mount[-.])?enforce", option, re.IGNORECASE):
            yield f"there is no option {option}", f"write {tables.OPTION}"


def machine_identity(root: Path = Path("/")) -> Check:
    """A machine without an identity works, so the check passes. Its remedy makes it a warning."""
    from enforcer.linux.hardware import hardware_identity

    try:
        if identity := hardware_identity(root):
            return Check("machine identity", True, f"{identity}: a new boot frees the leases of the one before")
    except PermissionError:
        return Check("machine identity", True, "only root can read it")
    return Check(
        "machine identity",
        True,
        "missing or a placeholder: after a crash, a reboot does not free this node's leases",
        "give the machine a UUID of its own in the firmware or the hypervisor, or set up fencing",
    )


def kubelet_checks(chosen: Settings, root: Path = Path("/")) -> list[Check]:
    """Check that this node has its credential's name, and that the kubelet's unit waits for the gate."""
    from enforcer.install.kubernetes import files, kubelet
    from enforcer.stores.http.certificates import identity

    def known_as() -> str:
        if not chosen.store.cert:
            from enforcer.stores.kubernetes.connection import api

            return asyncio.run(api.identity(chosen.store))[0]
        try:
            return identity(Path(chosen.store.cert).read_bytes())[0]
        except ValueError:
            raise EnforcerError(f"{chosen.store.cert} holds no certificate") from None

    def name() -> str:
        proof = "certificate" if chosen.store.cert else "credential"
        if (user := known_as()) != f"system:node:{chosen.node.name}":
            raise EnforcerError(f"this node is called {chosen.node.name}, but its {proof} is that of {user}")
        return f"{chosen.node.name}, as in its {proof}"

    found = [_tried("node name", name, "remove name from [node], and run enforcer setup --kubernetes")]
    if unit := kubelet.running(root).unit:
        order = root / files.ORDER
        ordered = order.exists() and f"{unit}.service" in re.split(r"[=\s]", order.read_text(errors="replace"))
        sentence = f"{unit}.service {'starts after' if ordered else 'may mount before'} the gate"
        remedy = "" if ordered else f"write [Unit] and Before={unit}.service into /{files.ORDER}"
        found.append(Check("kubelet", True, sentence, remedy))
    return found


def _start_order(chosen: Settings) -> list[Check]:
    """The installation has chosen it by the mounts of its day, and without the settings."""
    if not Path(layout.EARLY).exists() or os.path.lexists(layout.NOT_EARLY):
        return []
    needed = (chosen.paths.state_dir, chosen.paths.log_dir, *chosen.paths.policy_dirs)
    if not (apart := next(filter(on_own_filesystem, needed), "")):
        return []
    sentence = f"enforcerd starts before the filesystem of {apart} is mounted"
    return [
        Check("start order", False, sentence, f"write [Unit] and RequiresMountsFor={apart} into {layout.NOT_EARLY}")
    ]


def _tried(name: str, attempt: Callable[[], str], remedy: str) -> Check:
    try:
        return Check(name, True, attempt())
    except (EnforcerError, OSError) as error:
        said = f"{error.filename}: {error.strerror}" if isinstance(error, OSError) and error.filename else str(error)
        return Check(name, False, said.partition("\n")[0], getattr(error, "hint", "") or remedy)


def _warnings(name: str, problems: Iterable[Problem]) -> list[Check]:
    """Checks that pass. Their remedies make them warnings."""
    return [Check(name, True, f"{each.file}:{each.line}: {each.message}", each.remedy) for each in problems]


def _policy(chosen: Settings, warnings: list[Problem]) -> str:
    """Load the policy, and add the masks that match nothing to ``warnings``."""
    policy = parse.load(chosen.paths.policy_dirs)
    warnings += never.warnings(policy)
    return f"it is in order, and has {counted(len(policy.rules), 'rule')}"


def _certificates(store: Store) -> str:
    from enforcer.stores.http.tls import TlsFiles, first_end

    first = first_end(TlsFiles(store.ca, store.cert, store.key, store.server_name))
    return f"{first[1]} ends first, on {first[0]:%Y-%m-%d}" if first else "they can be read"


def _expiring(store: Store, of_members: list[Finding]) -> list[Check]:
    from enforcer.stores.http.certificates import of_files

    found = (each for each in (*of_files(store), *of_members) if each.code == "certificate-expires")
    return [Check("certificates", True, each.message, each.remedy) for each in found]


def _store(chosen: Settings, client: Client, ahead: list[Finding] | None = None) -> str:
    """Ask the store, and add the findings about etcd's members to ``ahead``.

    The other stores cannot be asked without joining them, so the daemon speaks for them if it runs.
    """
    store = chosen.store
    if store.kind is StoreKind.ETCD:
        return asyncio.run(_etcd(store, [] if ahead is None else ahead))
    if store.kind is StoreKind.KUBERNETES:
        from enforcer.stores.kubernetes.connection import api

        return asyncio.run(api.check(store, chosen.node.name))
    try:
        said = mapping(client.ask("status"), "store")
    except NotRunning:
        said = {}
    if text(said, "kind") == store.kind:
        if said.get("reachable") is not True:
            raise EnforcerError(f"enforcerd does not reach it: {text(said, 'detail', 1024)}", hint="enforcer status")
        return f"{store.kind} answers enforcerd"
    if store.kind is StoreKind.SANLOCK:
        return asyncio.run(_sanlock(store))
    if store.kind is StoreKind.SQLITE:
        return "a file on this node, which knows no other node, and keeps none from an md array or a ZFS pool"
    if store.command and not shutil.which(store.command[0]):
        raise EnforcerError(f"{only_program(store.command[0])} is not a program")
    if store.socket and not Path(store.socket).is_socket():
        raise EnforcerError(f"{store.socket} is not a socket")
    return "it is there; only enforcerd can ask it"


async def _etcd(store: Store, ahead: list[Finding]) -> str:
    from enforcer.stores.etcd.connection import api, endpoints
    from enforcer.stores.etcd.connection.access import EtcdAccess
    from enforcer.stores.etcd.records import Layout

    access = EtcdAccess(store)
    try:
        await api.Etcd(access).read([api.get(Layout(store.cluster).nodes)], budget_s=ANSWER_S)
    finally:
        await access.close()
    probes = await endpoints.probe_all(store)
    down = {url: probe.trouble for url, probe in probes.items() if probe.trouble}
    ahead += [*endpoints.certificates(probes), *(finding("endpoint-down", url) for url in down)]
    but = "".join(f"; but {url} does not answer: {why}" for url, why in down.items())
    return f"etcd has a quorum, and this node may read the keys of {store.cluster}{but}"


async def _sanlock(store: Store) -> str:
    from enforcer.stores.sanlock.client import SanlockDaemon, Space

    Path(store.device).stat()
    space = Space(store.cluster, store.device, store.host_id, int(store.io_timeout_s))
    await SanlockDaemon().joined(space, budget_s=ANSWER_S)
    return f"sanlock answers, and {store.device} is there"
