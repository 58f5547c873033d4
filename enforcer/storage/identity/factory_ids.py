# SPDX-License-Identifier: GPL-2.0-or-later
"""Recognises factory identities, which identify no single disk.

Makers ship them with every piece, or each machine counts them for itself.

A name made of such a value would be the same for two disks, or another on each node. The list holds what has been seen
on machines; where each was seen stands beside it. What is missing here shows when one node has two disks of it.
"""

from __future__ import annotations

import re
from functools import lru_cache

from enforcer.storage.identity.names import usable_serial

_UNNUMBERED = "disks whose maker did not number them"

#: The whole value, in any case -> whose it is. Wide patterns name what cannot be the work of a maker that counts.
_SHIPPED: tuple[tuple[str, str], ...] = (
    # Clouds: one controller for all disks of a machine, which counts its namespaces or attachments itself.
    (r"nvme_card(-pd|\d*)", "NVMe disks of Google Compute Engine"),  # its own udev rules, 65-gce-disk-naming.rules
    (r"persistent-disk-\d+", "disks of Google Compute Engine without a device name"),  # its manual, "attach-disk"
    (r"SN: \d{6}", "NVMe disks of Azure"),  # OpenVMM, nvme controller, Identify
    # Hypervisors.
    (r"QM\d{5}", "IDE and SATA disks of QEMU"),  # QEMU hw/ide/core.c, ide_init_drive
    (r"VMware NVME_\d{4}", "NVMe disks of VMware"),  # as seen by lsblk and Ceph's device list
    (r"VB1234-56789", "NVMe disks of VirtualBox"),  # VirtualBox DevNVMe.cpp, NVME_SERIAL_NUMBER_DEF
    (r"vdpa_blk_sim", "simulated vDPA disks"),  # Linux drivers/vdpa/vdpa_sim/vdpa_sim_blk.c
    # Software targets of tgt, and Longhorn, which is made of it: the numbers of target and LUN alone.
    (r"60{16}e0{2}[0-9a-f]{12}", "targets of tgt"),  # Longhorn's volumes as udev shows them
    (r"30{2}[0-9a-f]{5}0{4}[0-9a-f]{4}", "targets of tgt"),  # the same
    (r"IET [0-9a-f]{8}", "targets of tgt"),  # the same
    (r"beaf\d+", "targets of tgt"),  # the same
    # Bridges and enclosures.
    (r"50{14}[01]", "cheap enclosures and USB bridges"),  # incus-os issue 1145
    (r"152D0053900\d", "USB bridges of JMicron"),  # rockstor-core issue 2318
    (r"DB9876543214E", "USB bridges of JMicron"),  # three machines of one Ceph cluster showed it
    (r"(0?123456789|1234567890)(ABCDEF?)?", "USB bridges and card readers"),  # openmediavault issue 665
    # What was never filled in. Zeros alone are no serial number at all (names.usable_serial).
    (r"(0x)?0{7,}1?", _UNNUMBERED),  # VMware's IDE disks; eMMC shows 0x00000000
    (r"(0x)?f{8,}", _UNNUMBERED),  # erased flash memory
    (r"[0-9a-f]{6}0{10}", _UNNUMBERED),  # an EUI-64 with the maker alone: UFS of Kioxia, multipath-tools issue 142
    (r"serial[ _-]?num(ber)?|to be filled by o\.?e\.?m\.?|default string", _UNNUMBERED),
    (r"none|unknown|n/a|not specified|empty", _UNNUMBERED),
)
_ANY = re.compile("|".join(f"(?:{pattern})" for pattern, _ in _SHIPPED), re.IGNORECASE)


def shipped_with(value: str) -> str:
    """Name the disks that all have this value, such as "NVMe disks of VMware".

    Returns "" if it is none of the known constants.

    A T10 identifier holds vendor, model and serial number in one text: its last word counts too.
    """
    return _shipped_with(value)


@lru_cache(maxsize=256)  # each read of a disk asks several times
def _shipped_with(value: str) -> str:
    text = " ".join(value.split())
    if not usable_serial(text):
        return _UNNUMBERED
    for each in dict.fromkeys((text, text.rpartition(" ")[2])):
        if _ANY.fullmatch(each):
            return next(whose for pattern, whose in _SHIPPED if re.fullmatch(pattern, each, re.IGNORECASE))
    return ""
