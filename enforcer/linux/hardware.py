# SPDX-License-Identifier: GPL-2.0-or-later
"""The identity that the firmware gives to this machine."""

from __future__ import annotations

from pathlib import Path

# Xen's PV guests, POWER's partitions and many ARM boards have no DMI table.
_SOURCES = (
    "sys/class/dmi/id/product_uuid",
    "sys/hypervisor/uuid",
    "sys/firmware/devicetree/base/ibm,partition-uuid",
    "sys/firmware/devicetree/base/vm,uuid",
    "sys/firmware/devicetree/base/serial-number",
)
# Boards leave the factory with these. The first two are one value in both byte orders of SMBIOS.
_PLACEHOLDERS = (
    "03000200040005000006000700080009",
    "00020003000400050006000700080009",
    "1234567812345678",
    "0123456789abcdef",
    "000102030405060708090a0b0c0d0e0f",
    "03020100050407060809",
    "00112233445566778899",
    "33221100554477668899",
    "4c4c4544000010208020",  # Dell, without a service tag
    "4c4c4544000020108020",
    "44454c4c000010208020",
)
_MIN_DISTINCT_DIGITS = 4  # different ones; 0000..., ffff... and 0000...0001 have fewer


def hardware_identity(root: Path = Path("/")) -> str:
    """Return the firmware's id of this machine; "" if it is missing or a placeholder.

    Raises PermissionError.
    """
    for source in _SOURCES:
        try:
            text = (root / source).read_bytes().decode("ascii", "replace").strip("\0 \n").lower()
        except PermissionError:
            raise
        except OSError:
            continue
        digits = text.replace("-", "")
        if digits.isalnum() and len(set(digits)) >= _MIN_DISTINCT_DIGITS and not digits.startswith(_PLACEHOLDERS):
            return text
    return ""
