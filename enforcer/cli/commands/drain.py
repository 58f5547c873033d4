# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer drain``: unmount what is guarded, stop its volumes and pools, and wait until its leases are given back.

enforcer-drain.service runs it at shutdown, while network and keeper are still there: systemd itself unmounts what
nobody wrote into fstab only after them, when the store cannot be told any more. Services that use the filesystems are
being stopped at the same time, so a busy one is tried again until the time is over.

umount(8) and swapoff(8) run as processes of their own: one that waits for a dead disk holds up nothing else.
"""

from __future__ import annotations

import contextlib
import os
import re
import stat
import subprocess
import time
from argparse import Namespace
from collections.abc import Iterator, Mapping
from pathlib import Path
from shutil import which

from enforcer.cli import kubelet_loops
from enforcer.frontend.advice import left_reservation
from enforcer.frontend.control_client import Client
from enforcer.frontend.output import Output
from enforcer.linux import mountinfo
from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease_names import name_of
from enforcer.util.errors import EnforcerError, Exit, UsageError
from enforcer.util.escape import for_terminal
from enforcer.util.json_fields import mapping, mappings, text, texts

POLL_S = 0.3
TRY_S = 1.0  # how long one umount is waited for before others have their turn
_GIVE_UP_S = 20.0  # the daemon waits 15 s for the storage
_ROOT = Path("/")

#: Filesystems on disks whose superblock has a number of its own. The source of others may be a path that a user has
#: chosen, and that leads through a file server of his that does not answer.
WITHOUT_NUMBER = ("btrfs", "bcachefs")
#: A path that only root can have made. The program behind a FUSE mount names its own source.
_IN_DEV = re.compile(r"/dev/(?!(?:shm|mqueue|hugepages|fd|stdin|stdout|stderr)/)[^/.][^/]*(?:/[^/.][^/]*)*")

Command = tuple[str, ...]


def run(options: Namespace, output: Output) -> int:
    if not options.wait >= 0:
        raise UsageError("--wait takes seconds, 0 or more", hint="enforcer drain --wait 30")
    client, end = Client(options.socket), time.monotonic() + options.wait
    running: dict[Command, subprocess.Popen[bytes]] = {}
    why: dict[Command, str] = {}
    while True:
        data = client.ask("who")
        left, trouble = held(data), text(data, "trouble", 1024)
        if not left and not trouble:
            break
        if time.monotonic() >= end:
            break
        _end_leases_of_names(data, Client(options.socket, timeout=TRY_S))
        unmounts = list(commands(data))[::-1]
        detaches = _loop_detaches(data, in_grace=time.monotonic() < end - options.wait / 2)
        for command in (*detaches, *(unmounts or [*deactivations(data), *_pool_stops(data)])):
            _advance(command, running, why)
        time.sleep(POLL_S)
    said = list(dict.fromkeys(why.values()))
    reserved, unknown = _give_up_reservations(options.socket)
    if not left and not trouble and _is_shutting_down():
        with contextlib.suppress(EnforcerError):  # then the other nodes only warn of a silent node
            client.ask("shutdown-notice")
    if options.json:
        told = {"left": left, "trouble": trouble, "why": said, "reservations_left": None if unknown else reserved}
        output.json({"schema": 1, "ok": not left and not trouble, **told})
        return Exit.FAILURE if left or trouble else Exit.OK
    for each in reserved:
        output.advise(left_reservation(each))
    if unknown:
        output.line(f"cannot check for remaining reservations: {for_terminal(unknown, 1024)}")
    if trouble:
        raise EnforcerError(f"cannot check for remaining leases: {trouble}", hint="enforcer status")
    if left:
        causes = "; ".join(said)
        raise EnforcerError(
            f"not released within {options.wait:g} s: {', '.join(left)}{f' ({causes})' if causes else ''}",
            hint="enforcer uses DEVICE shows who uses it; end that use, or a shutdown may leave its lease stranded",
        )
    output.line("no lease is held here" if reserved or unknown else "nothing is held here")
    return Exit.OK


def _give_up_reservations(socket: Path | str) -> tuple[list[Mapping[str, object]], str]:
    """Return those that stay, or why that is not known."""
    try:
        told = Client(socket, timeout=_GIVE_UP_S).ask("reservations-give-up")
    except EnforcerError as error:
        return [], str(error)
    return list(mappings(told, "reservations_left")), ""


def held(data: Mapping[str, object]) -> list[str]:
    """What this node holds: in the store under this boot, or in the kernel's table."""
    return list(dict.fromkeys([*_leases(data), *(text(device, "name") for device in live(data))]))


def _leases(data: Mapping[str, object]) -> list[str]:
    me = (text(data, "node"), text(data, "boot_id"))
    return [
        text(lease, "resource")
        for lease in mappings(data, "leases")
        if (text(mapping(lease, "holder"), "node"), text(mapping(lease, "holder"), "boot_id")) == me
    ]


def live(data: Mapping[str, object]) -> Iterator[Mapping[str, object]]:
    """Devices that are ours in the kernel's table, and those of readers."""
    devices = mappings(data, "devices")
    return (each for each in devices if text(each, "state") in ("live", "closing") or each.get("reader") is True)


def _leased(data: Mapping[str, object]) -> Iterator[Mapping[str, object]]:
    """Yield the live devices, and those whose rule has gone. These keep their leases while they are in use."""
    yield from live(data)
    ours = set(_leases(data))
    for device in mappings(data, "devices"):
        is_unguarded = text(device, "state") == "unguarded" and not text(device, "system")
        if is_unguarded and set() < set(texts(device, "resources")) <= ours:
            yield device


def _end_leases_of_names(data: Mapping[str, object], client: Client) -> None:
    """Those that are for no disk. First, because their commands may use a filesystem; enforcerd goes on with it."""
    for lease in held(data):
        if name := name_of(ResourceId.parse(lease)):
            with contextlib.suppress(EnforcerError):
                client.ask("lease-release", {"name": name})


def commands(data: Mapping[str, object], root: Path = Path("/")) -> Iterator[Command]:
    """Yield the commands that end the uses of our devices in this mount namespace, oldest mount first."""
    ours = {text(device, "dev") for device in _leased(data)}
    for name in map(os.fsdecode, mountinfo.swaps(root / "proc/swaps")):
        if _number(name) in ours:
            yield ("swapoff", name)
    for mount in mountinfo.read(root / "proc/self/mountinfo"):
        fstype, source = os.fsdecode(mount.fstype), os.fsdecode(mount.source)
        by_fuse = fstype.partition(".")[0] == "fuse" and _IN_DEV.fullmatch(source)  # such as fuse2fs
        if mount.dev in ours or ((fstype in WITHOUT_NUMBER or by_fuse) and _number(source) in ours):
            yield ("umount", "--no-canonicalize", os.fsdecode(mount.target))


def _loop_detaches(data: Mapping[str, object], *, in_grace: bool) -> list[Command]:
    """Only at shutdown: while the node runs on, its kubelet counts on these loop devices, and detaches them itself.

    The kernel detaches one that somebody has open or mounted only after its last use (loop_clr_fd in loop.c).
    A pod that has its disk open keeps the lease by itself. Any other may open it again for a last write, so it is
    spared ``in_grace``. That ends after half the wait, or a container that ignores SIGTERM would strand the volume.
    """
    ours = {text(device, "dev") for device in _leased(data)}
    found = kubelet_loops.loops(_ROOT, only_of_ended_pods=in_grace)
    loops = [loop for loop, file in found if _number(file) in ours]
    return [("losetup", "--detach", loop) for loop in loops] if loops and _is_shutting_down() else []


def _is_shutting_down() -> bool:
    with contextlib.suppress(OSError):
        return subprocess.run(["systemctl", "is-system-running"], capture_output=True).stdout.strip() == b"stopping"
    return False


def deactivations(data: Mapping[str, object]) -> list[Command]:
    """An active volume keeps the lease of its disks. LVM refuses to deactivate one that is open."""
    names = (alias for device in _leased(data) if not text(device, "system") for alias in texts(device, "aliases"))
    volumes = {name.removeprefix("lv:") for name in names if name.startswith("lv:")} if which("lvchange") else set()
    return [("lvchange", "--activate", "n", "--", *sorted(volumes))] if volumes else []


def _pool_stops(data: Mapping[str, object]) -> Iterator[Command]:
    """Stop the md arrays, and export the ZFS pools. A pool goes by its GUID, because an import may rename it."""
    from enforcer.storage.pools.zfs import ImportedPools

    for device in _leased(data) if which("mdadm") else ():
        if re.fullmatch(r"md\d+", text(device, "name")) and not text(device, "system"):
            yield ("mdadm", "--stop", f"/dev/{text(device, 'name')}")
    ours = held(data)
    with contextlib.suppress(OSError, ValueError):  # the lease stays then, and is named
        for name, config in ImportedPools().all().items() if which("zpool") else ():
            if config.pool is not None and str(config.pool.resource) in ours:
                yield ("zpool", "export", os.fsdecode(name))


def _advance(command: Command, running: dict[Command, subprocess.Popen[bytes]], why: dict[Command, str]) -> None:
    """Try once more what is not being tried just now."""
    child = running.get(command)
    if child is None:
        child = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        running[command] = child
    try:
        said, _ = child.communicate(timeout=TRY_S)
    except subprocess.TimeoutExpired:
        why[command] = f"{' '.join(for_terminal(word) for word in command)} does not end"
        return
    del running[command]
    why.pop(command, None)
    if child.returncode:
        why[command] = for_terminal(said.decode(errors="surrogateescape").strip(), 512)


def _number(path: str) -> str:
    """``8:1`` of a block device's node, or ""."""
    try:
        found = Path(path).stat()
    except (OSError, ValueError):
        return ""
    return f"{os.major(found.st_rdev)}:{os.minor(found.st_rdev)}" if stat.S_ISBLK(found.st_mode) else ""
