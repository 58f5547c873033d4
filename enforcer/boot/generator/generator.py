# SPDX-License-Identifier: GPL-2.0-or-later
"""The systemd generator (systemd.generator(7)). It orders device, fsck and mount after ``enforcer-prepare@``.

An early copy of this file runs before /opt and /var are mounted. So it imports only the standard library, and the
modules that ``layout.py`` copies with it.
"""

from __future__ import annotations

import contextlib
import functools
import json
import os
import re
import subprocess
import sys
from collections import Counter
from collections.abc import Container, Generator, Iterator, Sequence
from pathlib import Path

if __name__ == "__main__":  # python -I does not look beside a script
    sys.path.insert(0, str(Path(__file__).resolve().parents[3]))

from enforcer.boot.fstab import note
from enforcer.boot.fstab.tables import (
    CRYPTTAB,
    FSTAB,
    MAX_UNIT_LENGTH,
    PREPARE,
    BootLine,
    Dependency,
    dependencies,
    dependents,
    direct_dependencies,
    problems,
    read,
    read_crypttab,
    system_disks,
    system_needs_reason,
    unit_name,
)
from enforcer.boot.generator import crash_kernel, home_units, mount_points, ungated
from enforcer.boot.generator.drop_ins import drop_in, mask
from enforcer.boot.generator.ungated import _COMMAND, _current_switch, _is_alone

SYSTEMDS_GENERATOR = "/usr/lib/systemd/system-generators/systemd-fstab-generator"
_CRYPT_GENERATOR = "/usr/lib/systemd/system-generators/systemd-cryptsetup-generator"
_HOLD = "udev/enforcer-hold"
_EARLY_DAEMON = "systemd/system/enforcerd.service.d/10-early.conf"
_TARGETS = ("local-fs", "remote-fs", "swap", "cryptsetup", "remote-cryptsetup")
_ESCAPES = str.maketrans({" ": "\\040", "\t": "\\011", "\n": "\\012", "\\": "\\134"})
_NO_DEFAULTS = ("[Unit]", "DefaultDependencies=no", "Conflicts=umount.target", "Before=umount.target")
_WITHOUT_CRYPTTAB = re.compile(r"luks(\.crypttab)?=(no|0|false|off)|luks\.(uuid|name)=.*")


def _order_mount(line: BootLine, directory: Path) -> None:
    """Put the mount and its device after the preparation."""
    units = line.preparation
    first = ("[Unit]", f"Requires={units}", f"After={units}")
    joins = () if line.unlocks else ("[Mount]", f"Environment=ENFORCER_PREPARED_FOR={line.client}")
    drop_in(directory, line.unit, "prepare", *first, *joins)
    if line.device:
        # The time limit of a device runs only once the jobs before it have ended.
        name = f"crypttab-{line.number}" if line.unlocks else str(line.number)
        drop_in(directory, f"{unit_name(line.device)}.device", name, "[Unit]", f"After={units}")


def _prepare_late(ours: Sequence[BootLine], lines: Sequence[BootLine], directory: Path) -> None:
    """Put the steps of each line after those of our mounts that it needs.

    Their fsck may take hours, and the daemon takes back steps that no mount follows within a minute.
    """
    needed = direct_dependencies(lines)
    required = Counter(unit for line in lines for unit in {*line.required})
    on_device: dict[str, list[BootLine]] = {}
    for line in (line for line in lines if line.device):
        on_device.setdefault(line.device, []).append(line)

    @functools.cache
    def before(top: BootLine) -> set[BootLine]:
        found, new = set[BootLine](), {top}
        while new:
            new.update(*(on_device.get(device, ()) for device in {each.device for each in new}))
            found |= new
            new = {each for line in new for each in needed[line]} - found
        return found

    for line in ours:
        unit = f"{PREPARE}{unit_name(line.target)}.service"
        if unit in line.preparation.split() and required[unit] == (unit in line.required):
            first = (x.unit for x in needed[line] if x.asks_for_gate and not x.unlocks and line not in before(x))
            if mounts := " ".join(first):
                with contextlib.suppress(OSError):  # the name is too long for a directory
                    drop_in(directory, unit, "late", "[Unit]", f"After={mounts}")


def _order_fsck(line: BootLine, directory: Path, prefix: str) -> None:
    """Put fsck after the preparation, and under the lease."""
    units = line.preparation
    command = f'"{prefix}/bin/python3" -I -m enforcer.boot.main check {os.fsencode(line.target).hex()} %f'
    settings = ("[Unit]", f"Requires={units}", f"After={units}", "[Service]", "ExecStart=", f"ExecStart={command}")
    drop_in(directory, f"systemd-fsck@{unit_name(line.device)}.service", "check", *settings, "SyslogIdentifier=fsck")


def _move_after_network(lines: Sequence[BootLine], early: Path) -> None:
    """Have systemd's generator write these lines again with ``_netdev``, in the place of its own units.

    A drop-in cannot take ``Before=local-fs.target`` away, and with it a refusal would end in emergency mode.
    """
    copy = early / "enforcer.fstab"
    with copy.open("wb") as file:
        for line in lines:
            source, target, fstype, _, *rest = (*line.fields, *("auto", "defaults")[len(line.fields) - 2 :])
            options = ",".join(filter(None, line.options)).translate(_ESCAPES) or "defaults"
            added = "_netdev,nofail" if line.comes_last else "_netdev"  # else remote-fs.target would wait for it too
            file.write(os.fsencode(" ".join((source, target, fstype, f"{options},{added}", *rest)) + "\n"))
    _run_generator(SYSTEMDS_GENERATOR, early, SYSTEMD_FSTAB=str(copy))
    for unit in (f"{unit_name(line.target)}.{kind}" for line in lines for kind in ("mount", "automount")):
        if (early / unit).exists():
            drop_in(early, unit, "source", "[Unit]", f"SourcePath={FSTAB}")
            for place in ("local-fs.target.requires", "local-fs.target.wants", "remote-fs.target.requires"):
                if not os.path.lexists(early / place / unit):  # else the new line asks for it
                    mask(early / place / unit)
    # These order the target after growfs and quota, which follow the mount.
    for order in early.glob("remote-fs.target.d/*.conf"):
        mask(early / "local-fs.target.d" / order.name)


def _unlock_after_network(lines: Sequence[BootLine], early: Path) -> None:
    """Move lines of crypttab behind the network, as ``_move_after_network`` does for fstab."""
    copy = early / "enforcer.crypttab"
    with copy.open("wb") as file:
        for line in lines:
            name, source, key, *options = (*line.fields, "none")[: max(3, len(line.fields))]
            file.write(os.fsencode(f"{name} {source} {key} {','.join((*options, '_netdev'))}\n"))
    _run_generator(_CRYPT_GENERATOR, early, SYSTEMD_CRYPTTAB=str(copy))
    for line in lines:
        drop_in(early, line.unit, "source", "[Unit]", f"SourcePath={CRYPTTAB}")
        mask(early / "cryptsetup.target.requires" / line.unit)
        mask(early / "cryptsetup.target.wants" / line.unit)
        if "noauto" not in line.options:  # remote-cryptsetup.target is often not enabled
            link = early / "remote-fs.target.wants" / line.unit
            link.parent.mkdir(exist_ok=True)
            link.unlink(missing_ok=True)  # two lines may have one name
            link.symlink_to(f"../{line.unit}")


def _leave_out(line: BootLine, early: Path) -> None:
    """Keep the boot from starting a line, as ``noauto`` would."""
    automount = [f"{unit_name(line.target)}.automount"] if "x-systemd.automount" in line.options else []
    for starter in (*(f"{name}.target" for name in _TARGETS), *(x for x in line.starters if "/" not in x)):
        for unit in (line.unit, *automount):
            mask(early / f"{starter}.requires" / unit)
            mask(early / f"{starter}.wants" / unit)


def _run_generator(program: str, early: Path, **table: str) -> None:
    """Run a generator of systemd on a table of ours."""
    environment = {"PATH": os.environ.get("PATH", os.defpath), "SYSTEMD_PROC_CMDLINE": "", **table}
    subprocess.run([program, early, early, early], env=environment, timeout=30)


def _free_automounts(waiting: set[BootLine], directory: Path) -> None:
    """Take ``Before=local-fs.target`` from each automount below a line that waits. It has that even with _netdev."""
    tops = Counter(Path(line.target) for line in waiting)
    for line in (line for line in waiting if "x-systemd.automount" in line.options):
        if sum(tops[each] for each in (Path(line.target), *Path(line.target).parents)) > 1:
            drop_in(directory, f"{unit_name(line.target)}.automount", "late", *_NO_DEFAULTS)


def _free_remote_target(waiting: set[BootLine], early: Path) -> None:
    """Keep remote-fs.target from waiting for growfs and quota of a line for which it must not wait."""
    for line in waiting:
        if "nofail" in line.options or line.comes_last:
            for helper in ("systemd-growfs", "systemd-pcrfs", "systemd-quotacheck", "quotaon"):
                with contextlib.suppress(OSError):  # the name is too long, also for systemd
                    mask(early / f"remote-fs.target.d/50-order-{helper}@{unit_name(line.target)}.service.conf")


def _free_early_targets(waiting: set[BootLine], directory: Path) -> None:
    """Keep an early target from waiting for a line that it wants. It waits for each with default dependencies."""
    for line in waiting:
        if line.wanted_early or not line.fields:  # a unit file cannot be written again with _netdev
            after = "After=network.target network-online.target remote-fs-pre.target"
            drop_in(directory, line.unit, "late", *_NO_DEFAULTS, after)


def _remove_start_limits(lines: Sequence[BootLine], directory: Path) -> None:
    """Take the start limit from all that an automount starts.

    An automount ends for good when its mount hits that limit, and files then land on the filesystem below.
    """
    on_disks = dependents((line for line in lines if line.disk and line.target != "/"), lines, Dependency.REQUIRES)
    automounts = (line for line in on_disks if "x-systemd.automount" in line.options)
    for line in dependencies(automounts, lines, Dependency.REQUIRES):
        tools = ("fsck", "makefs") if line.device else ()
        for unit in (line.unit, *(f"systemd-{tool}@{unit_name(line.device)}.service" for tool in tools)):
            if line.target != "/" and len(f"{unit}.d") <= MAX_UNIT_LENGTH:
                drop_in(directory, unit, "retry", "[Unit]", "StartLimitIntervalSec=0")


def _write_hold_units(lines: Sequence[BootLine], directory: Path, prefix: str, etc: Path) -> None:
    """Name the devices that the hold must let through, and put the users of the others after the gate."""
    needed = system_disks(lines, prefix)
    (directory / "enforcer.needed").write_bytes(os.fsencode(" ".join(needed) + "\n"))
    with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
        own = (file.read_bytes() for file in etc.glob("systemd/system/enforcerd.service.d/*.conf"))
        if any(re.search(rb"(?m)^\s*After\s*=", text) for text in own):
            return  # the site may start the daemon so late that these orders would make a cycle
        drop_in(directory, "enforcer-hold.service", "early", "[Unit]", "Before=sysinit.target")
        waiting = {*json.loads((etc / f"{_HOLD}.json").read_bytes())["waiting"]}.difference(needed)
        is_replaced = os.path.lexists(etc / _EARLY_DAEMON)  # the site's file may put the daemon after a mount
        # A shutdown stops an unlocked device, and the daemon's stop would wait for one that stays busy.
        unlocks = any(line.unlocks for line in lines)
        if (etc.parent / "usr/lib" / _EARLY_DAEMON).exists() and not (is_replaced or unlocks):
            # Local stacks start beside the daemon, which has the higher priority.
            by_place = (line for line in lines if system_needs_reason(line._replace(options=()), prefix))
            of_daemon = {line.device for line in dependencies(by_place, lines, Dependency.FOLLOWS)}
            waiting |= {line.device for line in lines if line.device} - of_daemon
        # The daemon may follow a tmpfs, which follows swap, or ZFS, which follows crypttab.
        first = (line for line in lines if line.fstype == "swap" or (line.unlocks and not line.asks_for_gate))
        waiting -= {line.device for line in dependencies(first, lines, Dependency.FOLLOWS)}
        for line in lines:
            if line.device in waiting and not line.unlocks:  # its time limit must not run while /var is checked
                drop_in(directory, f"{unit_name(line.device)}.device", "held", "[Unit]", "After=enforcerd.service")


def generate(
    lines: Sequence[BootLine], normal: Path, early: Path, prefix: str, switches: Sequence[str], etc: Path = ungated.ETC
) -> Iterator[str]:
    """Write the units, and yield a message for each line that does not wait or is left out.

    ``switches``: the kernel command line. ``etc`` holds the settings and the enabled units.
    """
    if {"fstab=no", "fstab=0", "fstab=false", "fstab=off"} & set(switches):
        lines = [line for line in lines if line.unlocks]
    noted = note.read(etc.parent)
    if crash_kernel.is_running(etc.parent):
        yield from crash_kernel.bar(lines, noted, early, prefix, etc)
        return
    switch = _current_switch(switches, etc)
    is_ungated = switch == "enforcer=off" or (switch == _COMMAND and _is_alone(etc))
    noted = None if noted is None or _is_alone(etc) else noted if switch else noted.checked()
    # Without the gate a line that waits is left out, and one that the note does not know may well be local.
    written, lines = lines, [*note.adopt(lines, noted, prefix, unknown_too=not switch), *note.unit_lines(noted)]
    changed = {new: old for old, new in zip(written, lines) if new != old}  # noqa: B905, Python 3.9 lacks strict
    try:
        if (etc / f"{_HOLD}.conf").exists():
            _write_hold_units(lines, normal, prefix, etc)
            home_units.generate(etc.parent, normal)
        waiting = yield from _order_all(lines, changed, normal, early, prefix, switches, asks=not is_ungated)
        for old in (old for new, old in changed.items() if new.options[-1] == "noauto"):
            _leave_out(old, early)
        _remove_start_limits(lines, normal)
        needed = note.obstacles(lines, noted, prefix) if noted else {}  # such a line waits only if it has the option
        mount_points.guard(
            [] if switch else [x for x in waiting if not needed.get(x)], noted.users if noted else {}, normal
        )
    finally:  # a failure above must not make a second writer
        if switch:
            yield from ungated.bar(lines, early, prefix, switch, etc)


def _order_all(
    lines: Sequence[BootLine],
    changed: Container[BootLine],
    normal: Path,
    early: Path,
    prefix: str,
    switches: Sequence[str],
    *,
    asks: bool,
) -> Generator[str, None, list[BootLine]]:
    """Order the lines after the gate, and return all that wait.

    ``changed`` are those with other options than their table has. With ``asks``, fsck runs under the lease.
    """
    if any(map(_WITHOUT_CRYPTTAB.fullmatch, switches)) or not Path(_CRYPT_GENERATOR).exists():
        lines = [line for line in lines if not line.unlocks]
    ours = {line: why for line, why in problems(lines, prefix).items() if line.asks_for_gate}
    waiting = {*dependents((line for line, why in ours.items() if not why), lines, Dependency.FOLLOWS)}
    local = sorted(line for line in waiting if "_netdev" not in line.options or line in changed)
    if mounts := [line for line in local if not line.unlocks]:
        _move_after_network(mounts, early)
    if encrypted := [line for line in local if line.unlocks]:
        _unlock_after_network(encrypted, early)
    _free_automounts(waiting, normal)
    _free_remote_target(waiting, early)
    _free_early_targets(waiting, normal)
    _prepare_late([line for line, why in ours.items() if not why], lines, normal)
    for line, why in reversed(ours.items()):  # the first line of a device has the last word
        try:
            if not why:
                _order_mount(line, normal)
            if not why and line.device and line.checked and asks:
                _order_fsck(line, normal, prefix)
        except OSError as error:
            why = error.strerror or str(error)
        if why:
            yield f"{line.location} does not wait for the gate: {why}"
    return sorted(waiting)


def main(arguments: Sequence[str]) -> int:
    """Run the generator with the prefix of the installation and systemd's directories.

    It honours the environment variables of systemd's own generators.
    """
    prefix, normal, *others = arguments
    try:
        switches = os.environ.get("SYSTEMD_PROC_CMDLINE") or os.fsdecode(Path("/proc/cmdline").read_bytes())
        lines = read(Path(os.environ.get("SYSTEMD_FSTAB", FSTAB)))
        lines += read_crypttab(Path(os.environ.get("SYSTEMD_CRYPTTAB", CRYPTTAB)))
        etc = Path(os.environ.get("ENFORCER_ETC", ungated.ETC))  # for tests
        for message in generate(lines, Path(normal), Path((*others, normal)[0]), prefix, switches.split(), etc):
            sys.stderr.write(f"enforcer-fstab-generator: {message}\n")
    except (OSError, subprocess.TimeoutExpired) as error:
        sys.stderr.write(f"enforcer-fstab-generator: {error}\n")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
