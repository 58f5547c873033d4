# SPDX-License-Identifier: GPL-2.0-or-later
"""The controllers of an NVMe namespace, as sysfs shows them (drivers/nvme/host/sysfs.c). Functions raise OSError."""

from __future__ import annotations

import re
from pathlib import Path

DELETE = "delete_controller"  # only a controller of a fabric has this file
_CONTROLLER, _NAMESPACE = re.compile(r"nvme\d+"), re.compile(r"nvme\d+n\d+")
_OPTIONS = {  # file of a controller -> option of /dev/nvme-fabrics (drivers/nvme/host/fabrics.c)
    "subsysnqn": "nqn",
    "transport": "transport",
    "hostnqn": "hostnqn",
    "hostid": "hostid",
    "kato": "keep_alive_tmo",
    "reconnect_delay": "reconnect_delay",
    "ctrl_loss_tmo": "ctrl_loss_tmo",
    "fast_io_fail_tmo": "fast_io_fail_tmo",
}
_ADDRESS = ("traddr", "trsvcid", "host_traddr", "host_iface")
_KEYS = ("dhchap_secret", "dhchap_ctrl_secret", "tls_key", "tls_configured_key", "tls_keyring")


def is_namespace(name: str) -> bool:
    """Return True if this is the kernel's name of a namespace."""
    return _NAMESPACE.fullmatch(name) is not None


def controllers(root: Path, namespace: str) -> list[Path]:
    """List the directories of a namespace's controllers.

    With the kernel's own multipath, these are all of its subsystem.
    """
    parent = (root / "sys/block" / namespace / "device").resolve(strict=True)
    if _CONTROLLER.fullmatch(parent.name):
        return [parent]
    linked = (each for each in sorted(parent.iterdir()) if _CONTROLLER.fullmatch(each.name))
    return [each.resolve() for each in linked if each.exists()]  # the link of a deleted one stays for a while


def neighbours(root: Path, namespace: str) -> list[str]:
    """List the other namespaces that would disappear with its controllers."""
    places = (root / "sys/block" / namespace / "device", *controllers(root, namespace))
    return sorted({each.name for place in places for each in place.iterdir() if is_namespace(each.name)} - {namespace})


def connect_options(controller: Path) -> str:
    """Return the options that reconnect a controller; "" if it has a key, since keys are never saved."""
    if any(_text(controller / name) not in ("", "none") for name in _KEYS):
        return ""
    options = [part for part in _text(controller / "address").split(",") if part.partition("=")[0] in _ADDRESS]
    values = {option: _text(controller / name) for name, option in _OPTIONS.items()}
    if values["fast_io_fail_tmo"] == "off":
        del values["fast_io_fail_tmo"]
    if values["ctrl_loss_tmo"] == "off":
        values["ctrl_loss_tmo"] = "-1"
    return ",".join([*options, *(f"{option}={value}" for option, value in values.items() if value)])


def _text(file: Path) -> str:
    try:
        return file.read_text(errors="replace").strip()
    except FileNotFoundError:
        return ""
