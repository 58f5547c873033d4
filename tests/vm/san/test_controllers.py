# SPDX-License-Identifier: GPL-2.0-or-later
"""An array with two controllers, and no reservations. The nodes have the default limits of iSCSI and multipathd."""

from __future__ import annotations

import pytest
from lab_controllers import mounts_beside_standby_paths, survives_twenty_switches
from lab_reserved import filesystems

from tools.lab.ends import GATE_DOWN
from tools.lab.san.fabric import Access
from tools.lab.san.initiator import Initiator

COMMANDS = {"inquiry": "sg_inq", "keys": "sg_persist -n -k", "read": "sg_raw -r 512 {} 28 0 0 0 0 0 0 0 1 0"}
ANSWERED = {
    Access.NON_OPTIMIZED: {"inquiry", "keys", "read"},
    Access.STANDBY: {"inquiry", "keys"},
    Access.UNAVAILABLE: {"inquiry"},
    Access.TRANSITIONING: {"inquiry"},
    Access.OPTIMIZED: {"inquiry", "keys", "read"},
}


@pytest.fixture(params=[True, False], ids=["with the gate", "without the gate"])
def leases(request, san):
    """The guarantees of the leases that a use has."""
    for node in () if request.param else san.nodes:
        node.run(GATE_DOWN, check=True)
    return ["none"] if request.param else []


def test_each_state_of_a_controller_answers_its_commands_and_the_other_controller_all(san):
    one = san.nodes[0]
    one.run(GATE_DOWN, check=True)

    def answered(portal):
        disk = Initiator.disk(portal, 0)
        commands = {name: (each if "{}" in each else each + " {}").format(disk) for name, each in COMMANDS.items()}
        # The first command may get a unit attention.
        return {name for name, command in commands.items() if one.run(f"{command} || {command}").ok}

    for state, commands in ANSWERED.items():
        san.array.controllers(Access.OPTIMIZED, state)
        assert answered(2) == commands, state
        assert answered(3) == set(COMMANDS), state


def test_a_writer_survives_twenty_switches(san, leases):
    (stack,) = filesystems(san, san.lun)
    assert survives_twenty_switches(san, stack) == leases


def test_standby_paths_without_a_map_refuse_no_mount_of_the_active_path_or_its_partition(san, leases):
    assert mounts_beside_standby_paths(san) == (leases, leases)
