# SPDX-License-Identifier: GPL-2.0-or-later
"""The actions of the scripts of the Debian and RPM packages.

``python3 -m enforcer.install.package configure|reboot-notice|remove``
"""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from enforcer import settings
from enforcer.boot.fstab import note, tables
from enforcer.boot.generator import ungated
from enforcer.boot.hold import rebuilding, switch
from enforcer.daemon.offline import detaching
from enforcer.daemon.offline.label import unlabel
from enforcer.daemon.offline.leftovers import StorageLeftovers
from enforcer.install import _sanlock_name, layout, left_reservations, safe_boot, seal
from enforcer.install.lock_space import GuardedUses, LockSpaces
from enforcer.install.node import InstallRoot
from enforcer.install.units import NOT_REQUIRES, RESTART, has_systemd, requiring
from enforcer.kernel import pins, prerequisites, upgrade
from enforcer.linux.switch import OFF, start_advice
from enforcer.model.default_paths import CONTROL_SOCKET
from enforcer.node import boot_terms, no_gate
from enforcer.node.identity import holder, node_name
from enforcer.node.machine import Machine
from enforcer.policy import parse
from enforcer.settings import terms
from enforcer.storage import lease_disk_rule
from enforcer.util.errors import EnforcerError
from enforcer.util.escape import for_terminal
from enforcer.util.manual import manual_page

DAEMONS = ("enforcerd", "enforcer-keeper", "enforcer-revoker")
_ENABLED = Path("/etc/systemd/system/remote-fs.target.wants")
_MAKE_INSTALL_HOME = Path("/opt/mount-enforcer")


def _report(text: str) -> None:
    print(f"mount-enforcer: {text}", file=sys.stderr)


def configure() -> None:
    """Configure the node and restart its daemons, after the files are unpacked.

    Raises EnforcerError, OSError.
    """
    root = InstallRoot(Path("/"))
    root.configure(Path("/usr"))
    for word, what in root.done:
        if word == "note":
            _report(what)
    for page in (path for path in layout.shipped(Path("/usr")) if path.startswith("/usr/share/man/")):
        if Path(f"{page}.gz").exists():
            Path(page).unlink(missing_ok=True)  # "make install" has left it, and man(1) would show it
    if ("wrote", layout.SETTINGS) in root.done:
        _report(f"nothing is enforced yet; go on with {manual_page('getting-started')}")
    restarted = restart_all() if has_systemd() else True
    if not restarted:
        _remember_boot()
    _protect_next_boot(root.at("/"))
    if _MAKE_INSTALL_HOME.is_dir():
        when = "now" if restarted else "once all services are restarted"
        _report(f"you can remove {_MAKE_INSTALL_HOME} {when}, unless a program of yours uses it")


def _protect_next_boot(root: Path) -> None:
    """Bring the hold into each initramfs.

    A restart has ended only when the daemon answers. A failure only warns, or dpkg would fail at each later run.
    """
    chosen = settings.load_for_repair()
    socket = Path(chosen.paths.run_dir, Path(CONTROL_SOCKET).name)
    rebuilder = rebuilding.ImageRebuilder(root, rebuilding.run_tool, _report)
    for warning in safe_boot.secure(socket, rebuilder, chosen.findings.accept, asked=False).warnings:
        _report(f"warning: {for_terminal(warning, 2048)}")


def reboot_notice() -> None:
    """Report if this node needs another kernel or a boot option.

    It changes nothing, and never fails an installation.
    """
    with contextlib.suppress(EnforcerError, OSError):
        for item in prerequisites.needing_reboot():
            _report(f"this node needs a reboot before it can enforce: {item.sentence}")
            _report(for_terminal(item.remedy, 2048))


def _remember_boot() -> None:
    """Record this boot for an older daemon that runs on and does not do so.

    Without this, a crash would leave its leases stranded.
    """
    with contextlib.suppress(EnforcerError, OSError):
        chosen = boot_terms.settle_terms(terms.without_terms(settings.load(fencing=False)), lambda running: running)
        me = holder(node_name(chosen.node.name), Path(chosen.paths.run_dir))
        Machine(me, Path(chosen.paths.state_dir)).record_boot()


def restart_all() -> bool:
    """Restart the running daemons, if they would start again: without its keeper, a node loses its session."""
    try:
        chosen = settings.load()
        if chosen.change and chosen.change.obstacle:  # the new keeper would renew nothing
            raise EnforcerError(chosen.change.for_journal())
        paths = chosen.paths
        parse.load(paths.policy_dirs)
    except EnforcerError as error:
        _report(f"no service was restarted, because of a mistake in a file:\n{error}")
        _report(f"fix it, and then run: {RESTART}")
        return False
    if has_newer_tables(Path(paths.bpffs)):
        _report("no service was restarted, because this version cannot take over the kernel's tables of another one")
        _report(f"run: {detach_command(Path(paths.run_dir))} && {RESTART} && systemctl start enforcerd")
        return False
    # One after the other, because the revoker ends only while the keeper runs. The pinned programs go on refusing.
    restarted = [_restart(f"{name}.service") for name in reversed(DAEMONS)]
    return all(restarted)


def detach_command(run_dir: Path) -> str:
    """Return the command that drains this node and detaches its gate.

    A keeper that sees the gate vanish assumes that disks are in use, and its watchdog could reset the drained node. So
    it stops first, unless its watchdog cannot be stopped.
    """
    stop_keeper = [] if terms.watchdog_never_stops(run_dir) else ["systemctl stop enforcer-keeper"]
    return " && ".join(["enforcer drain", "systemctl stop enforcerd", *stop_keeper, "enforcerd --detach"])


def has_newer_tables(bpffs: Path) -> bool:
    """True if the gate in the kernel is of a version whose tables this one cannot take over."""
    with contextlib.suppress(EnforcerError, OSError), pins.opened(bpffs / "maps") as maps:
        return bool(maps) and not upgrade.is_supported_layout(maps)
    return False


def _restart(unit: str) -> bool:
    if spreads_to := requiring(unit):
        _report(f"{unit} was not restarted, because systemd would restart {', '.join(spreads_to)} with it")
        _report(f"{NOT_REQUIRES}; then restart it")
        return False
    if subprocess.call([shutil.which("deb-systemd-invoke") or "systemctl", "try-restart", unit]):  # for policy-rc.d
        _report(f"{unit} did not start; journalctl -u {unit} says why")
        return False
    return True


def _end_enforcement() -> None:
    """Stop the daemons and unload the gate, unless the node holds leases.

    Without the keeper, such a node would cut itself off from its disks, or reset itself.
    """
    chosen = settings.load_for_repair()  # an error in the settings must not keep the package for ever
    uses = GuardedUses(chosen.paths)
    if spreads_to := [name for unit in DAEMONS for name in requiring(unit)]:
        hint = "take out their dependency on it, and run systemctl daemon-reload"
        raise EnforcerError(f"systemd would stop {', '.join(spreads_to)} together with mount-enforcer", hint=hint)
    _refuse_leases(uses)
    leftovers = StorageLeftovers(chosen)
    left_reservations.check(leftovers, Path(chosen.paths.run_dir, Path(CONTROL_SOCKET).name), _report)
    _refuse_leases(uses)
    was_running = not subprocess.call(["systemctl", "-q", "is-active", DAEMONS[0]])
    subprocess.call(["systemctl", "stop", DAEMONS[0]])
    try:
        _refuse_leases(uses)  # a use, or a takeover, may begin until enforcerd has ended
        left = left_reservations.give_up(leftovers, _report)
    except EnforcerError:
        if was_running:  # without it, the gate would refuse every guarded disk
            subprocess.call(["systemctl", "start", DAEMONS[0]])
        raise
    _announce(chosen)
    subprocess.call(["systemctl", "stop", *DAEMONS[1:], "enforcer-metrics.timer"])
    try:
        LockSpaces(uses.exist).leave()
    except EnforcerError as error:  # a silent sanlock must not keep the package for ever
        _report(f"{error}\n  hint: {error.hint}")
    if detaching.unload(chosen, "package removal"):
        detaching.record_detach(chosen, "package removal")
    no_gate.clear_flags(Path(chosen.paths.run_dir))
    Path("/", OFF).unlink(missing_ok=True)
    for message in leftovers.restore_devices(left):
        _report(for_terminal(message, 2048))


def _announce(chosen: settings.Settings) -> None:
    from enforcer.install.removal import announce  # it loads every store

    for message in announce(chosen):
        _report(for_terminal(message, 4096))


def _leave_kubernetes(chosen: settings.Settings) -> None:
    from enforcer.install.removal import forget_renewals

    # In this order: if the settings have an error, only the mark shows that this node may have a label.
    for message in filter(None, (unlabel(chosen), forget_renewals(chosen))):
        _report(for_terminal(message, 4096))


def _refuse_leases(uses: GuardedUses) -> None:
    if uses.exist():
        hint = f"{start_advice()} && enforcer drain; or boot with enforcer=off"
        raise EnforcerError("this node holds leases, and would lose them while they are in use", hint=hint)


def remove() -> None:
    """Undo the installation before the files are deleted.

    Raises EnforcerError while the node has leases or a reservation, and OSError.
    """
    if has_systemd():
        _end_enforcement()
    if had_hold := switch.turn_off(Path("/")):
        _report("the hold is off: from the next boot on, udev starts every stack that this node sees")
    for message in seal.clear_all(Path("/")):
        _report(for_terminal(message, 4096))
    _leave_kubernetes(settings.load_for_repair())
    with contextlib.suppress(FileNotFoundError):
        subprocess.call(
            ["systemctl", "-q", "--no-reload", "disable", "enforcer-drain", "enforcer-metrics.timer", *DAEMONS]
        )
    _sanlock_name.remove()
    lease_disk_rule.update_rule("")
    with contextlib.suppress(OSError):
        Path(layout.ON_ZFS).unlink(missing_ok=True)
        Path(layout.EARLY).unlink(missing_ok=True)
        Path(layout.EARLY).parent.rmdir()
    with contextlib.suppress(OSError):
        for message in (*ungated.dangers(), *left_in_fstab(tables.read())):
            _report(message)
    Path("/", note.FILE).unlink(missing_ok=True)  # the daemon writes it when it stops
    with contextlib.suppress(OSError):
        for link in sorted(_ENABLED.glob("enforcer-zfs-import@*.service")):
            link.unlink()
            _report(f"{for_terminal(link.name)} is disabled, so nothing imports its pool at boot any more")
    # Last, because it takes longest. A removal that was interrupted has switched the hold off already.
    remove_hold(rebuilding.ImageRebuilder(Path("/"), rebuilding.run_tool, _report), was_on=had_hold)


def remove_hold(rebuilder: rebuilding.ImageRebuilder, *, was_on: bool) -> None:
    """Take the hold out of each image that is known to have it. No failure may stop the removal."""
    messages = rebuilder.rebuild(with_hold=False, asked=False).failures
    with contextlib.suppress(OSError):  # the rebuild has met it too
        messages += rebuilding.left_with_hold(rebuilder.root, was_on=was_on)
    for message in messages:
        _report(for_terminal(message, 2048))


def left_in_fstab(lines: Sequence[tables.BootLine]) -> Iterator[str]:
    """Describe what becomes of the lines that name the gate, once it is removed."""
    for line in lines:
        place = f"{tables.FSTAB}:{line.number}"
        if any(option.startswith("x-systemd.requires=enforcer") for option in line.options):
            yield f"{place} requires a unit of this package, so it will not be mounted at the next boot"
        elif line.asks_for_gate:
            local = "" if "_netdev" in line.options else ", and before the network unless you add _netdev"
            yield f"{place} has {tables.OPTION}; from now on it is mounted without steps and without a lease{local}"


def main(arguments: Sequence[str]) -> int:
    """Run one action, and return the exit code."""
    os.umask(0o022)
    try:
        {"configure": configure, "reboot-notice": reboot_notice, "remove": remove}[arguments[0]]()
    except (EnforcerError, OSError, ValueError) as error:
        _report(f"{error}\n  hint: {error.hint}" if isinstance(error, EnforcerError) else str(error))
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
