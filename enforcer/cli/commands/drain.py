# SPDX-License-Identifier: GPL-2.0-or-later
"""The command ``drain``: unmount guarded disks, stop their stacks, and wait for the release.

enforcer-drain.service runs it at shutdown, while network and keeper are still there. systemd itself unmounts what is
not in fstab only after them, when the store cannot be reached any more. Services that use the filesystems are being
stopped at the same time, so a busy one is retried until the timeout.

umount(8) and swapoff(8) run as processes of their own: one that waits for a dead disk blocks nothing else.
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
from contextlib import suppress
from pathlib import Path
from shutil import which

from enforcer.frontend.advice import describe_left_reservation
from enforcer.frontend.control_client import ControlClient
from enforcer.frontend.output import Output
from enforcer.linux import mountinfo
from enforcer.linux.files.small_file import content
from enforcer.model.disks.resource import ResourceId
from enforcer.model.lease_names import name_of
from enforcer.util.errors import EnforcerError, Exit, UsageError
from enforcer.util.escape import for_terminal
from enforcer.util.json_fields import mapping, mappings, text, texts

POLL_S = 0.3
ATTEMPT_WAIT_S = 1.0  # how long one umount is waited for before others have their turn
_RESERVATIONS_TIMEOUT_S = 20.0  # the daemon waits 15 s for the storage
_ROOT = Path("/")

#: Filesystems on disks whose superblock has a number of its own. The source of others may be a path that a user has
#: chosen, and that leads through a file server of his that does not answer.
ANONYMOUS_DEV_FSTYPES = ("btrfs", "bcachefs")
#: A path that only root can have made. The program behind a FUSE mount names its own source.
_IN_DEV = re.compile(r"/dev/(?!(?:shm|mqueue|hugepages|fd|stdin|stdout|stderr)/)[^/.][^/]*(?:/[^/.][^/]*)*")

Command = tuple[str, ...]

_KUBELET_BIND = re.compile(
    r"/plugins/kubernetes\.io[/~](?:csi/volumeDevices/[^/]+/dev|(?:iscsi|fc|rbd|local-volume)/volumeDevices/.+)"
    r"/(?P<uid>[0-9a-f]{8}-?(?:[0-9a-f]{4}-?){3}[0-9a-f]{12})$"
)


def run(options: Namespace, output: Output) -> int:
    if not options.wait >= 0:
        raise UsageError("--wait takes seconds, 0 or more", hint="enforcer drain --wait 30")
    client, end = ControlClient(options.socket), time.monotonic() + options.wait
    running: dict[Command, subprocess.Popen[bytes]] = {}
    failures: dict[Command, str] = {}
    while True:
        data = client.ask("who")
        left, store_error = held_resources(data), text(data, "trouble", 1024)
        if not left and not store_error:
            break
        if time.monotonic() >= end:
            break
        _release_named_leases(data, ControlClient(options.socket, timeout=ATTEMPT_WAIT_S))
        unmounts = list(unmount_commands(data))[::-1]
        detaches = _loop_detach_commands(data, in_grace=time.monotonic() < end - options.wait / 2)
        for command in (*detaches, *(unmounts or [*deactivate_commands(data), *_pool_stop_commands(data)])):
            _poll_command(command, running, failures)
        time.sleep(POLL_S)
    messages = list(dict.fromkeys(failures.values()))
    reserved, unknown = _release_reservations(options.socket)
    if not left and not store_error and _is_shutting_down():
        with contextlib.suppress(EnforcerError):  # then the other nodes only warn of a silent node
            client.ask("shutdown-notice")
    if options.json:
        result = {
            "left": left,
            "trouble": store_error,
            "why": messages,
            "reservations_left": None if unknown else reserved,
        }
        output.json({"schema": 1, "ok": not left and not store_error, **result})
        return Exit.FAILURE if left or store_error else Exit.OK
    for each in reserved:
        output.advise(describe_left_reservation(each))
    if unknown:
        output.line(f"cannot check for remaining reservations: {for_terminal(unknown, 1024)}")
    if store_error:
        raise EnforcerError(f"cannot check for remaining leases: {store_error}", hint="enforcer status")
    if left:
        causes = "; ".join(messages)
        raise EnforcerError(
            f"not released within {options.wait:g} s: {', '.join(left)}{f' ({causes})' if causes else ''}",
            hint="enforcer uses DEVICE shows who uses it; end that use, or a shutdown may leave its lease stranded",
        )
    output.line("no lease is held here" if reserved or unknown else "nothing is held here")
    return Exit.OK


def _release_reservations(socket: Path | str) -> tuple[list[Mapping[str, object]], str]:
    """Return those that stay, or why that is not known."""
    try:
        answer = ControlClient(socket, timeout=_RESERVATIONS_TIMEOUT_S).ask("reservations-give-up")
    except EnforcerError as error:
        return [], str(error)
    return list(mappings(answer, "reservations_left")), ""


def held_resources(data: Mapping[str, object]) -> list[str]:
    """List what this node holds: in the store under this boot, or in the kernel's table."""
    return list(dict.fromkeys([*_own_leases(data), *(text(device, "name") for device in live_devices(data))]))


def _own_leases(data: Mapping[str, object]) -> list[str]:
    me = (text(data, "node"), text(data, "boot_id"))
    return [
        text(lease, "resource")
        for lease in mappings(data, "leases")
        if (text(mapping(lease, "holder"), "node"), text(mapping(lease, "holder"), "boot_id")) == me
    ]


def live_devices(data: Mapping[str, object]) -> Iterator[Mapping[str, object]]:
    """Yield the devices that are ours in the kernel's table, and those of readers."""
    devices = mappings(data, "devices")
    return (each for each in devices if text(each, "state") in ("live", "closing") or each.get("reader") is True)


def _leased_devices(data: Mapping[str, object]) -> Iterator[Mapping[str, object]]:
    """Yield the live devices, and those whose rule has gone.

    These keep their leases while they are in use.
    """
    yield from live_devices(data)
    ours = set(_own_leases(data))
    for device in mappings(data, "devices"):
        is_unguarded = text(device, "state") == "unguarded" and not text(device, "system")
        if is_unguarded and set() < set(texts(device, "resources")) <= ours:
            yield device


def _release_named_leases(data: Mapping[str, object], client: ControlClient) -> None:
    """Ask enforcerd to release the named leases.

    They come first, because their commands may use a filesystem. enforcerd finishes the release by itself.
    """
    for lease in held_resources(data):
        if name := name_of(ResourceId.parse(lease)):
            with contextlib.suppress(EnforcerError):
                client.ask("lease-release", {"name": name})


def unmount_commands(data: Mapping[str, object], root: Path = Path("/")) -> Iterator[Command]:
    """Yield the commands that end the uses of our devices in this mount namespace, oldest mount first."""
    ours = {text(device, "dev") for device in _leased_devices(data)}
    for name in map(os.fsdecode, mountinfo.swaps(root / "proc/swaps")):
        if _device_number(name) in ours:
            yield ("swapoff", name)
    for mount in mountinfo.read(root / "proc/self/mountinfo"):
        fstype, source = os.fsdecode(mount.fstype), os.fsdecode(mount.source)
        by_fuse = fstype.partition(".")[0] == "fuse" and _IN_DEV.fullmatch(source)  # such as fuse2fs
        if mount.dev in ours or ((fstype in ANONYMOUS_DEV_FSTYPES or by_fuse) and _device_number(source) in ours):
            yield ("umount", "--no-canonicalize", os.fsdecode(mount.target))


def _loop_detach_commands(data: Mapping[str, object], *, in_grace: bool) -> list[Command]:
    """List the commands that detach the kubelet's loop devices.

    Only at shutdown: while the node runs on, its kubelet counts on these loop devices, and detaches them itself.

    The kernel detaches one that somebody has open or mounted only after its last use (loop_clr_fd in loop.c). A pod
    that has its disk open keeps the lease by itself. Any other may open it again for a last write, so it is spared
    ``in_grace``. That ends after half the wait, or a container that ignores SIGTERM would strand the volume.
    """
    ours = {text(device, "dev") for device in _leased_devices(data)}
    found = _kubelet_loops(_ROOT, ended_pods_only=in_grace)
    loops = [loop for loop, file in found if _device_number(file) in ours]
    return [("losetup", "--detach", loop) for loop in loops] if loops and _is_shutting_down() else []


def _is_shutting_down() -> bool:
    with contextlib.suppress(OSError):
        return subprocess.run(["systemctl", "is-system-running"], capture_output=True).stdout.strip() == b"stopping"
    return False


def deactivate_commands(data: Mapping[str, object]) -> list[Command]:
    """List the commands that deactivate our volumes.

    An active volume keeps the lease of its disks. LVM refuses to deactivate one that is open.
    """
    names = (
        alias for device in _leased_devices(data) if not text(device, "system") for alias in texts(device, "aliases")
    )
    volumes = {name.removeprefix("lv:") for name in names if name.startswith("lv:")} if which("lvchange") else set()
    return [("lvchange", "--activate", "n", "--", *sorted(volumes))] if volumes else []


def _pool_stop_commands(data: Mapping[str, object]) -> Iterator[Command]:
    """Yield the commands that stop our md arrays and export our ZFS pools.

    A pool is identified by its GUID, because an import may rename it.
    """
    from enforcer.storage.pools.zfs import ImportedPools

    for device in _leased_devices(data) if which("mdadm") else ():
        if re.fullmatch(r"md\d+", text(device, "name")) and not text(device, "system"):
            yield ("mdadm", "--stop", f"/dev/{text(device, 'name')}")
    ours = held_resources(data)
    with contextlib.suppress(OSError, ValueError):  # the lease stays then, and is named
        for name, config in ImportedPools().configs().items() if which("zpool") else ():
            if config.pool is not None and str(config.pool.resource) in ours:
                yield ("zpool", "export", os.fsdecode(name))


def _poll_command(
    command: Command, running: dict[Command, subprocess.Popen[bytes]], failures: dict[Command, str]
) -> None:
    """Start a command unless it runs already, wait briefly, and record why it has failed."""
    child = running.get(command)
    if child is None:
        child = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        running[command] = child
    try:
        output, _ = child.communicate(timeout=ATTEMPT_WAIT_S)
    except subprocess.TimeoutExpired:
        failures[command] = f"{' '.join(for_terminal(word) for word in command)} does not end"
        return
    del running[command]
    failures.pop(command, None)
    if child.returncode:
        failures[command] = for_terminal(output.decode(errors="surrogateescape").strip(), 512)


def _device_number(path: str) -> str:
    """Return the number of a block device's node, such as ``8:1``, or ""."""
    try:
        found = Path(path).stat()
    except (OSError, ValueError):
        return ""
    return f"{os.major(found.st_rdev)}:{os.minor(found.st_rdev)}" if stat.S_ISBLK(found.st_mode) else ""


def _kubelet_loops(root: Path, *, ended_pods_only: bool) -> Iterator[tuple[str, str]]:
    """Yield the node and the file of each loop device of the kubelet. Raises nothing.

    The kubelet binds the device node of a raw block volume to a path that ends with the pod's uid, and sets up a loop
    device on that path (MapBlockVolume in pkg/volume/util/util.go). Nothing reads or writes through it, but it keeps
    the disk open, and so its lease. At shutdown, systemd detaches loop devices only after the network and the daemons
    have gone.
    """
    groups = None if ended_pods_only else ""
    for loop in sorted((root / "sys/block").glob("loop*")):
        with suppress(OSError):  # it has no file, or has just lost it
            file = os.fsdecode(content(f"{loop}/loop/backing_file").rstrip(b"\n").removesuffix(b" (deleted)"))
            if bind := _KUBELET_BIND.search(file):
                groups = _control_groups(root) if groups is None else groups
                if f"pod{bind['uid']}" not in groups:
                    yield f"/dev/{loop.name}", file


def _control_groups(root: Path) -> str:
    """Read the control groups of all processes.

    systemd's slices spell a uid with underscores, so these become hyphens.
    """
    found = set()
    for process in (root / "proc").glob("[0-9]*"):
        with suppress(FileNotFoundError, ProcessLookupError):  # it has just ended
            found.add(content(f"{process}/cgroup"))
    return os.fsdecode(b"".join(found)).replace("_", "-")
