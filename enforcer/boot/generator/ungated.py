# SPDX-License-Identifier: GPL-2.0-or-later
"""Keeps systemd from the disks that another node may use: after ``enforcer off``, and in a boot without the gate.

It is part of the generator's early copy (see ``generator.py``).
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from enforcer.boot.fstab import note, tables
from enforcer.boot.fstab.tables import MAX_UNIT_LENGTH, BootLine, Dependency, unit_name
from enforcer.boot.generator.drop_ins import drop_in, mask

ETC = Path("/etc")
_BOOT_TARGETS = "local-fs remote-fs swap cryptsetup remote-cryptsetup sysinit basic multi-user graphical default"
_COMMAND, _OFF = "enforcer off", "run/enforcer/off"
_BY_HAND = "Bring it up by hand only if no other node uses it"


def dangers(etc: Path = ETC) -> list[str]:
    """Warn of each line of this machine that is unsafe without the gate, in the journal's words. Raises OSError."""
    lines = [*tables.read(etc / "fstab"), *tables.read_crypttab(etc / "crypttab")]
    lines = note.adopt(lines, note.read(etc.parent), sys.prefix, unknown_too=False)
    return [] if _is_alone(etc) else [_describe_danger(line) for line in lines_relying_on_gate(lines)]


def switch_in(switches: Sequence[str]) -> str:
    """Return the kernel option that takes the gate out of this boot, or "".

    The units heed any "off", and the daemon the last option.
    """
    words = [word.replace('"', "") for word in switches if word.lstrip('"').startswith("enforcer=")]
    if "enforcer=off" in words:
        return "enforcer=off"
    return "enforcer=audit" if words[-1:] == ["enforcer=audit"] else ""


def _current_switch(switches: Sequence[str], etc: Path) -> str:
    """Return that kernel option, or else the command that has switched the gate off, or ""."""
    return switch_in(switches) or (_COMMAND if (etc.parent / _OFF).exists() else "")


def _unless(switch: str) -> str:
    """The rest of a condition or an assertion that fails while the switch lasts."""
    return f"PathExists=!/{_OFF}" if switch == _COMMAND else f"KernelCommandLine=!{switch}"


def bar(lines: Sequence[BootLine], early: Path, prefix: str, switch: str, etc: Path) -> Iterator[str]:
    """Write the units of a boot with this ``switch``, and yield the messages for the journal.

    Raises OSError.
    """
    if not _is_alone(etc):
        yield from _bar_lines(lines, early, prefix, switch)
        for pool in bar_pools(etc, early, _unless(switch)):
            yield f"{pool} relies on the gate. This boot has {switch}, so it leaves the pool out. {_BY_HAND}"


def _is_alone(etc: Path) -> bool:
    """True if the settings say that no other node exists. After a typo, the daemon starts with their last copy."""
    last = etc / "enforcer/.enforcer.toml.last"
    return _is_standalone_config(etc / "enforcer/enforcer.toml") and (not last.exists() or _is_standalone_config(last))


def _is_standalone_config(file: Path) -> bool:
    """Return True if a settings file describes a node without peers.

    If the file cannot be read, there may be another node.
    """
    try:
        import tomllib  # the system's Python may be too old for it

        chosen = tomllib.loads(file.read_text(encoding="utf-8-sig"))
        kind = chosen.get("store", {}).get("kind", "sqlite")
        view = chosen.get("cluster", {}).get("view", "none")
    except (ImportError, OSError, ValueError, AttributeError):
        return False
    return (kind, view) == ("sqlite", "none")


def lines_relying_on_gate(lines: Sequence[BootLine]) -> list[BootLine]:
    """Return the lines that rely on the gate.

    Those of 0.1.0 require the daemon itself.
    """
    old = "x-systemd.requires=enforcer"
    return [line for line in lines if line.asks_for_gate or any(option.startswith(old) for option in line.options)]


def _describe_danger(line: BootLine) -> str:
    name = line.source if line.fstype == "swap" else line.target
    shown = "".join(letter if letter.isprintable() else "?" for letter in name)
    return f"{line.location} relies on the gate: without it, this node could write to {shown} while another node does"


def bar_unit(unit: str, early: Path, unless: str) -> None:
    """Take a unit out of the boot, and let each start of it fail. ``unless``: the rest of its assertion."""
    drop_in(early, unit, "barred", "[Unit]", f"Assert{unless}")
    for target in _BOOT_TARGETS.split():
        mask(early / f"{target}.target.requires" / unit)
        mask(early / f"{target}.target.wants" / unit)


def bar_line(line: BootLine, early: Path, unless: str) -> None:
    """Keep systemd from starting a line, whatever asks for it. mount(8) does not ask systemd.

    The line gets an assertion, because a unit that a condition skips satisfies ``Requires=``: a database would start on
    the empty directory. Its helpers get a condition, because they must not fail once a person has mounted it.
    """
    automount = [f"{unit_name(line.target)}.automount"] if "x-systemd.automount" in line.options else []
    for unit in (line.unit, *automount):
        bar_unit(unit, early, unless)
    tools = ("fsck", "makefs", "mkswap") if line.device or line.source.startswith("/") else ()
    helpers = [f"systemd-{tool}@{unit_name(line.device or line.source)}.service" for tool in tools]
    for unit in (*helpers, *line.preparation.split()):
        if len(f"{unit}.d") <= MAX_UNIT_LENGTH:
            drop_in(early, unit, "barred", "[Unit]", f"Condition{unless}")


def _bar_lines(lines: Sequence[BootLine], early: Path, prefix: str, switch: str) -> Iterator[str]:
    """Bar the lines that rely on the gate, and those that use them. Yield a sentence for each of the former."""
    first = {line.target: line for line in reversed(lines)}  # systemd takes the earlier line
    unlocking = {line.target: line for line in reversed(lines) if line.unlocks}
    relying = (line for line in lines_relying_on_gate(lines) if line.fstype == "swap" or first[line.target] == line)
    lowest = {line: unlocking.get(line.source, line) for line in relying}
    system = {line: why for line in lines if (why := tables.system_needs_reason(line, prefix))}
    spared = {line: system[user] for line, user in tables.dependencies(system, lines, Dependency.SHARES).items()}
    users: dict[BootLine, list[BootLine]] = {}
    for each, low in tables.dependents(
        (x for x in lowest.values() if x not in spared), lines, Dependency.SHARES
    ).items():
        users.setdefault(low, []).append(each)
        try:
            bar_line(each, early, _unless(switch))
        except OSError as error:
            spared[low] = error.strerror or str(error)
    for line, low in lowest.items():
        if low in spared:
            yield f"{_describe_danger(line)}. This boot has {switch}, and uses it anyway: {spared[low]}"
        else:
            others = "".join(f", and {each.location} too" for each in users.pop(low, ()) if each != line)
            yield f"{_describe_danger(line)}. This boot has {switch}, so it leaves the line out{others}. {_BY_HAND}"


def bar_pools(etc: Path, early: Path, unless: str) -> list[str]:
    """Bar ``enforcer-zfs-import@``, and list its enabled instances."""
    # The unit's own conditions would skip it before the assertion is checked.
    drop_in(early, "enforcer-zfs-import@.service", "barred", "[Unit]", "ConditionKernelCommandLine=", f"Assert{unless}")
    links = sorted(etc.glob("systemd/system/remote-fs.target.wants/enforcer-zfs-import@*.service"))
    for link in links:
        mask(early / link.parent.name / link.name)
    return [link.name for link in links]
