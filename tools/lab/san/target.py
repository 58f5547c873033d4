# SPDX-License-Identifier: GPL-2.0-or-later
"""The array's software: runs in its guest, and sets up LIO and nvmet through configfs.

Each volume is a linear map on the array's one disk. So it can grow, and ``dmsetup suspend`` holds its writes inside
the array. Each volume on iSCSI has an ALUA port group for each controller.
"""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
from pathlib import Path

from tools.lab.san import fabric
from tools.lab.san.fabric import ISCSI, NVME

POOL = "/dev/sda"
CONFIG = Path("/sys/kernel/config")
STORES = CONFIG / "target/core/iblock_0"
GROUPS = [CONFIG / f"target/iscsi/{fabric.name(ISCSI)}/tpgt_{portal}" for portal in fabric.PORTALS[ISCSI]]
SUBSYSTEM = CONFIG / f"nvmet/subsystems/{fabric.name(NVME)}"
PORTS = [CONFIG / f"nvmet/ports/{portal}" for portal in fabric.PORTALS[NVME]]
INITIATORS = [fabric.name(ISCSI, f"node{number}") for number in fabric.NODES]
TRACING = Path("/sys/kernel/tracing")
MODULES = ("dm_mod", "target_core_iblock", "iscsi_target_mod", "nvmet_tcp")


def _run(*command: str, stdin: str = "") -> None:
    subprocess.run(command, input=stdin, text=True, check=True)


def _ip(*commands: str) -> None:
    _run("ip", "-batch", "-", stdin="\n".join(commands) + "\n")


def _set(place: Path, **values: object) -> None:
    place.mkdir(parents=True, exist_ok=True)
    for name, value in values.items():
        (place / name).write_text(str(value))


def begin(probes: list[tuple[str, str, str]]) -> None:
    """Make the targets, with closed portals and no volume. ``probes``: name, place and filter of each kprobe."""
    Path("/etc/target/pr").mkdir(parents=True, exist_ok=True)  # LIO looks for it when it is loaded
    _run("modprobe", "-a", *MODULES)
    if not os.path.ismount(CONFIG):
        _run("mount", "-t", "configfs", "none", str(CONFIG))
    _ip(
        *(
            f"addr add {fabric.portal_address(transport, portal)}/32 dev lo"
            for transport, portals in fabric.PORTALS.items()
            for portal in portals
        ),
        *(f"route add {fabric.node_address(number)} dev eth{number - 1}" for number in fabric.NODES),
        "rule add pref 100 lookup local",  # after the rules of ``cut``, which would else not see what comes in
        "rule del pref 0",
    )
    for portal, group in zip(fabric.PORTALS[ISCSI], GROUPS, strict=True):
        _set(group / f"np/{fabric.portal_address(ISCSI, portal)}:{fabric.PORT[ISCSI]}")
        _set(group / "attrib", authentication=0)
        for initiator in INITIATORS:
            _set(group / "acls" / initiator)
    _set(SUBSYSTEM, attr_allow_any_host=1, attr_serial=fabric.serial(0)[:20])
    for portal, port in zip(fabric.PORTALS[NVME], PORTS, strict=True):
        address = fabric.portal_address(NVME, portal)
        _set(port, addr_trtype="tcp", addr_adrfam="ipv4", addr_traddr=address, addr_trsvcid=fabric.PORT[NVME])
    (TRACING / "kprobe_events").write_text("".join(f"p:array/{name} {place}\n" for name, place, _ in probes))
    for name, _, only in probes:
        if only:
            _set(TRACING / "events/array" / name, filter=only)
    _set(TRACING, trace_clock="boot", buffer_size_kb=32 << 10)
    _set(TRACING / "events/array", enable=1)


def serve(on: bool) -> None:
    """Open all portals, or close them. Closing returns when the commands of all sessions have ended."""
    for group in GROUPS:
        _set(group, enable=int(on))
    for port in PORTS:
        if on:
            (port / "subsystems/array").symlink_to(SUBSYSTEM)
        else:
            (port / "subsystems/array").unlink()


def cut(portal: str, node: str, on: bool) -> None:
    """Drop all packets between two addresses, or pass them again."""
    verb = "add" if on else "del"
    _ip(*(f"rule {verb} pref 10 from {one} to {other} blackhole" for one, other in ((portal, node), (node, portal))))


def create(name: str, number: int, transport: str, start: int, sectors: int, states: list[int]) -> None:
    """Make a volume that no node sees yet. ``states``: see :func:`set_access`."""
    _run("dmsetup", "create", "--noudevsync", name, "--table", f"0 {sectors} linear {POOL} {start}")
    _run("dmsetup", "mknodes", name)  # no udev runs here
    if transport == ISCSI:
        _export(name, number, states)


def _export(name: str, number: int, states: list[int], saved: str = "") -> None:
    """``saved``: the text of an APTPL file. LIO writes that file, and leaves it to user space to feed it back."""
    store = STORES / name
    _set(store, control=f"udev_path=/dev/mapper/{name}", udev_path=f"/dev/mapper/{name}", enable=1)
    _set(store / "wwn", vpd_unit_serial=fabric.serial(number))
    _set(store / "attrib", emulate_tpu=1, emulate_tpws=1)  # thin, as the LUNs of most arrays are
    _set(store / "attrib", emulate_3pc=0)  # LIO would do an EXTENDED COPY in no node's name
    for registration in re.findall(r"PR_REG_START: \d+\n(.*?)PR_REG_END", saved, re.DOTALL):
        _set(store / "pr", res_aptpl_metadata=",".join(registration.split()))
    for group in GROUPS:
        _set(group / f"lun/lun_{number}")
        (group / f"lun/lun_{number}/store").symlink_to(store)
    for controller, portals in fabric.CONTROLLERS.items():
        _add_port_group(name, number, controller, portals)
    set_access([name], states)


def _port_group(name: str, group: int) -> Path:
    return STORES / name / f"alua/ports{group}"


def _add_port_group(name: str, number: int, group: int, portals: tuple[int, ...]) -> None:
    """Make a group with implicit ALUA: only the array changes its state."""
    _set(_port_group(name, group), tg_pt_gp_id=group, alua_access_type=1, nonop_delay_msecs=0)
    for portal in portals:
        _set(GROUPS[portal - 1] / f"lun/lun_{number}", alua_tg_pt_gp=_port_group(name, group).name)


def set_apart(name: str, number: int, portal: int, state: int) -> None:
    """Give a portal a port group of its own for a volume, and set its state."""
    group = len(fabric.CONTROLLERS) + portal
    if not _port_group(name, group).exists():
        _add_port_group(name, number, group, (portal,))
    _set(_port_group(name, group), alua_access_state=state)


def set_access(names: list[str], states: list[int]) -> None:
    """Give the port groups of these volumes an ALUA state for each controller."""
    for name in names:
        for controller, state in zip(fabric.CONTROLLERS, states, strict=True):
            _set(_port_group(name, controller), alua_access_state=state)


def export_anew(name: str, number: int, states: list[int], places: list[tuple[int, int]], restore: bool) -> None:
    """Make LIO's device of a volume anew. ``places``: its LUN numbers and portals."""
    for group in GROUPS:  # a command for a LUN that is gone would fail, but one without a session waits
        _set(group, enable=0)
    file = Path((CONFIG / "target/dbroot").read_text().strip(), f"pr/aptpl_{fabric.serial(number)}")
    saved = file.read_text() if restore and file.exists() else ""
    for lun, portal in places:
        detach(ISCSI, lun, portal)
    for group in GROUPS:
        (group / f"lun/lun_{number}/store").unlink()
        (group / f"lun/lun_{number}").rmdir()
    for group in list((STORES / name).glob("alua/ports*")):
        group.rmdir()
    (STORES / name).rmdir()
    file.write_text(saved)
    _export(name, number, states, saved)
    for lun, portal in places:
        attach(name, number, ISCSI, lun, portal)
    for group in GROUPS:
        _set(group, enable=1)


def enable_anew(numbers: list[int]) -> None:
    """Disable and enable namespaces. The nodes hear nothing meanwhile, or they would remove their devices."""
    _ip(*(f"rule add pref 5 to {fabric.node_address(node)} blackhole" for node in fabric.NODES))
    for number in numbers:
        _set(SUBSYSTEM / f"namespaces/{number}", enable=0)
        _set(SUBSYSTEM / f"namespaces/{number}", enable=1)
    _ip(*(f"rule del pref 5 to {fabric.node_address(node)} blackhole" for node in fabric.NODES))


def grow(name: str, transport: str, start: int, sectors: int) -> None:
    _run("dmsetup", "reload", name, "--table", f"0 {sectors} linear {POOL} {start}")
    _run("dmsetup", "resume", "--noudevsync", name)
    for space in (SUBSYSTEM / "namespaces").iterdir() if transport == NVME else ():
        if (space / "device_path").read_text().strip() == f"/dev/mapper/{name}":
            _set(space, revalidate_size=1)


def attach(name: str, number: int, transport: str, lun: int, portal: int) -> None:
    """Show a volume to both nodes under a free LUN number of one portal, or a namespace ID of all."""
    if transport == NVME:
        space = SUBSYSTEM / f"namespaces/{lun}"
        _set(space, device_path=f"/dev/mapper/{name}", device_uuid=fabric.uuid(number), resv_enable=1, enable=1)
        return
    for initiator in INITIATORS:
        mapped = GROUPS[portal - 1] / f"acls/{initiator}/lun_{lun}"
        mapped.mkdir()
        (mapped / "lun").symlink_to(GROUPS[portal - 1] / f"lun/lun_{number}")


def detach(transport: str, lun: int, portal: int) -> None:
    if transport == NVME:
        _set(SUBSYSTEM / f"namespaces/{lun}", enable=0)
        (SUBSYSTEM / f"namespaces/{lun}").rmdir()
        return
    for initiator in INITIATORS:
        mapped = GROUPS[portal - 1] / f"acls/{initiator}/lun_{lun}"
        (mapped / "lun").unlink()
        mapped.rmdir()


def drain() -> str:
    """Take all lines that the probes have written since the last call."""
    pipe, text = os.open(TRACING / "trace_pipe", os.O_RDONLY | os.O_NONBLOCK), bytearray()
    with contextlib.suppress(BlockingIOError):
        while part := os.read(pipe, 1 << 16):
            text += part
    os.close(pipe)
    return text.decode()
