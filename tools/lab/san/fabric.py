# SPDX-License-Identifier: GPL-2.0-or-later
"""Names and addresses on which the array and its nodes agree."""

from __future__ import annotations

from enum import IntEnum

ISCSI, NVME = "iscsi", "nvme"
PORTALS = {ISCSI: (1, 2, 3), NVME: (1, 2)}
PORT = {ISCSI: 3260, NVME: 4420}
CONTROLLERS = {1: (1, 3), 2: (2,)}  # the portals of iSCSI in each ALUA port group
NODES = (1, 2)
SUBNET = "198.51.100"


class Access(IntEnum):
    """The ALUA state of a port group, by its number in SPC-4.

    In each, LIO answers INQUIRY and REPORT TARGET PORT GROUPS, and resets a LUN. It refuses what a state does not allow
    with NOT READY, before it has executed anything (target_core_alua.c).
    """

    OPTIMIZED = 0
    NON_OPTIMIZED = 1  # allows every command
    STANDBY = 2  # allows reservation commands and READ CAPACITY, but no read, write or TEST UNIT READY
    UNAVAILABLE = 3  # allows none of these
    TRANSITIONING = 15  # the same, but the nodes take it for passing


PASSIVE = (Access.NON_OPTIMIZED, Access.STANDBY, Access.UNAVAILABLE)  # what a switch can leave the other controller in


def name(transport: str, of: str = "array") -> str:
    """The IQN or NQN of the array, or of a node."""
    return f"{'iqn' if transport == ISCSI else 'nqn'}.2026-11.lab:{of}"


def portal_address(transport: str, portal: int) -> str:
    """Each portal has an address of its own, so that it can fail alone."""
    return f"{SUBNET}.{(10 if transport == ISCSI else 20) + portal}"


def node_address(number: int) -> str:
    return f"{SUBNET}.{number}"


def serial(volume: int) -> str:
    """The unit serial number of a volume on iSCSI. LIO makes the WWN of these 25 digits."""
    return f"5a{volume:023x}"


def uuid(volume: int) -> str:
    """The UUID of a volume on NVMe."""
    return f"5a4d45c1-7e02-4b63-9d18-{volume:012x}"
