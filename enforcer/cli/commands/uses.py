# SPDX-License-Identifier: GPL-2.0-or-later
"""The command ``uses PATH|DEVICE``: list what blocks an umount. It needs no daemon."""

from __future__ import annotations

import os
from argparse import Namespace
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from enforcer.frontend.output import Output
from enforcer.util.errors import EnforcerError, Exit

if TYPE_CHECKING:
    from enforcer.umount.users.subject import NamespaceMounts, UseSubject
    from enforcer.umount.users.use_report import MountPoint, OwnerUse, UseReport


def run(options: Namespace, output: Output) -> int:
    from enforcer.umount.users import use_report as answers

    root = Path("/")
    pids, mounts = processes_and_mounts(root)
    answer = answers.find_uses(resolve_subject(options.subject, mounts, root), mounts, pids, root)
    if options.json:
        output.json({"schema": 1, **as_json(answer)})
    else:
        for line in as_text(answer):
            output.line(line)
    return Exit.NO_PERMISSION if answer.needs_root else Exit.OK


def processes_and_mounts(root: Path) -> tuple[tuple[int, ...], NamespaceMounts]:
    """Return all processes, and the mounts of all their namespaces. Raises EnforcerError."""
    from enforcer.umount.users.namespaces import read_all
    from enforcer.umount.users.subject import NamespaceMounts
    from enforcer.umount.users.use_report import pids_of

    try:
        pids = pids_of(root / "proc")
    except OSError as error:
        raise EnforcerError(f"/proc cannot be read: {error.strerror}", hint="mount -t proc proc /proc") from None
    return pids, NamespaceMounts(read_all(root / "proc", pids))


def resolve_subject(typed: str, mounts: NamespaceMounts, root: Path) -> UseSubject:
    """Resolve a name as a path if it looks like one or is one, or else as a device.

    Any name of a device will do. Raises EnforcerError.
    """
    from enforcer.umount.users.lookup import look_up
    from enforcer.umount.users.subject import UseSubject, by_path

    if typed.startswith(("/", "./", "../")) or typed in (".", ".."):
        return by_path(os.fsencode(typed), mounts)
    served = {mount.dev for mount in mounts.own if ":" in typed and mount.source == os.fsencode(typed)}
    if served:  # server:/export, as umount(8) takes it too
        return UseSubject(frozenset(served))
    from enforcer.cli.planning import find_device, this_node
    from enforcer.settings import Settings, load

    for path in find_device.candidate_paths(typed):
        try:
            device = look_up(os.fsencode(path)).device
        except (OSError, ValueError):
            continue
        if device is not None:
            return UseSubject(frozenset(), frozenset({device}))
    try:
        return by_path(os.fsencode(typed), mounts)
    except EnforcerError:
        pass
    try:
        settings = load(fencing=False)
    except EnforcerError:
        settings = Settings()
    found = find_device.find(typed, this_node.devices(root, settings), root)
    return UseSubject(frozenset(), frozenset({found.dev}))


def as_json(answer: UseReport) -> dict[str, object]:
    """Return the answer in the form that enforcer(8) describes."""
    return {
        "filesystems": [str(dev) for dev in sorted(answer.subject.filesystems)],
        "devices": [str(dev) for dev in sorted(answer.subject.devices)],
        "owners": [
            {
                "kind": str(use.owner.kind),
                "name": use.owner.name,
                "user": use.owner.user if use.owner.user >= 0 else None,
                "pids": [process.pid for process in use.processes],
                **{key: use.count(field) for key, field in _COUNTS},
            }
            for use in answer.owners
        ],
        "mounts": [_mount_as_json(mount) for mount in answer.mounts],
        "below": [_mount_as_json(mount) for mount in answer.below],
        "stacked": [_mount_as_json(mount) for mount in answer.stacked],
        "kernel": [
            {"kind": str(use.kind), "name": use.name, "detail": use.detail, "remedy": use.remedy}
            for use in answer.kernel
        ],
        "needs": [{"manager": str(need.manager), "name": need.name} for need in answer.needs],
        "unnamed": answer.unnamed,
        "unseen": answer.unseen,
        "complete": not answer.unseen,
    }


_MAX_NAMESPACES_SHOWN = 3  # owners of mount namespaces in one line

#: Keys of ``--json``, and what they count.
_COUNTS = (
    ("files_writing", "writing"),
    ("files_reading", "reading"),
    ("files_mapped", "mapped"),
    ("sockets", "sockets"),
    ("working_directories", "directory"),
    ("roots", "root"),
    ("programs", "program"),
    ("device_opens", "devices"),
)


def _mount_as_json(mount: MountPoint) -> dict[str, object]:
    return {
        "path": mount.path,
        "fstype": mount.fstype,
        "source": mount.source,
        "dev": str(mount.dev),
        "namespace_of": mount.within or None,
    }


def as_text(answer: UseReport) -> list[str]:
    """Format the answer as lines. Owners come first, because they can be stopped."""
    lines = list(_mount_lines(answer.mounts, ""))
    if answer.subject.as_typed:
        lines.append(f"links in {answer.subject.as_typed} were not followed: its filesystem would have to answer")
    uses = [f"{use.owner}: {_describe_use(use)}" for use in answer.owners]
    uses += [*_mount_lines(answer.below, " is mounted below it"), *_mount_lines(answer.stacked, " stands on it")]
    uses += [str(use) for use in (*answer.kernel, *answer.needs)]
    lines += [f"  {use}" for use in uses]
    if answer.unnamed:
        lines.append(f"  {_counted(len(answer.unnamed), 'use')} that cannot be named:")
        lines += [f"    {each}" for each in answer.unnamed]
    elif not uses and (answer.subject.filesystems or not answer.mounts):
        lines.append("  nothing was found that uses it")
    return lines + [f"not seen: {each}" for each in answer.unseen]


def _mount_lines(mounts: Iterable[MountPoint], relation: str) -> Iterator[str]:
    """Yield one line for each mount point.

    Most services have a mount namespace of their own, with a copy of each mount.
    """
    places: dict[tuple[str, str, str], list[str]] = {}
    for mount in mounts:
        places.setdefault((mount.path, mount.fstype, mount.source), []).append(mount.within)
    for (path, fstype, source), all_within in places.items():
        others = list(dict.fromkeys(filter(None, all_within)))
        line = f"{path}: {fstype} of {source}{relation}"
        if others:
            more = f" and {len(others) - _MAX_NAMESPACES_SHOWN} more" if len(others) > _MAX_NAMESPACES_SHOWN else ""
            too = "also" if "" in all_within else "only"
            line += f", {too} in the mount namespace of {', '.join(others[:_MAX_NAMESPACES_SHOWN])}{more}"
        yield line


def _describe_use(use: OwnerUse) -> str:
    """Describe one owner's use, as in ``14 processes, 3 files open for writing``."""
    parts = [_counted(len(use.processes), "process", "es")]
    forms = (
        ("writing", "{} open for writing", "file"),
        ("reading", "{} open for reading", "file"),
        ("devices", "the device opened {}", "time"),
        ("sockets", "{}", "bound socket"),
        ("mapped", "{}", "mapped file"),
        ("program", "{} from it", "program"),
        ("directory", "{} in it", "working directory"),
        ("root", "{} in it", "root directory"),
    )
    for field, form, noun in forms:
        if count := use.count(field):
            parts.append(form.format(_counted(count, noun)))
    return ", ".join(parts)


def _counted(count: int, noun: str, ending: str = "s") -> str:
    if count == 1:
        return f"1 {noun}"
    return f"{count} {noun.removesuffix('y')}ies" if noun.endswith("y") else f"{count} {noun}{ending}"
