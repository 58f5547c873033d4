# SPDX-License-Identifier: GPL-2.0-or-later
"""On the store sqlite, a real ext4 outlives its agent's stop in a container, and a real Pacemaker leaves that node.

The nodes share one kernel, so the other node could only join the old superblock. Its agent's verdict is judged instead.
"""

from __future__ import annotations

import os
import signal
import sys
from contextlib import contextmanager

import pytest
from daemon_node import number
from lab_daemons import GatedLab
from lab_pacemaker import loop_device, wait_for
from lab_pacemaker_node import HERE, ROOT, run

pytestmark = [pytest.mark.skipif(os.geteuid() != 0, reason="needs root"), pytest.mark.timeout(900)]
DEFAULTS = """crm_attribute --type op_defaults -n timeout -v 120s
crm_attribute --type rsc_defaults -n resource-stickiness -v 100"""


@pytest.fixture(scope="module")
def lab(tmp_path_factory, root):
    place = tmp_path_factory.mktemp("leftovers")
    with loop_device(place) as device, GatedLab(place, device, count=2, root=root) as made:
        made.nodes[0].run("sh", "-ec", DEFAULTS)
        made.protect()
        yield made


def roles(lab):
    wait_for("the cluster rests", lambda: lab.settled(lab.nodes[0]) and lab.active())
    active = lab.node(lab.active())
    return active, next(node for node in lab.nodes if node is not active)


@contextmanager
def container(lab, node):
    """Keep a private copy of the mount. Yields a function that writes a word there, without a sync."""
    script = "touch /run/inside; exec sleep infinity"
    node.start("unshare", "--mount", "--propagation", "private", "sh", "-c", script)
    wait_for("the container", lambda: lab.sh(node, "pgrep -f '^sleep infinity' && rm /run/inside").returncode == 0)
    place = f"/proc/{node.run('pgrep', '-f', '^sleep infinity').strip()}/root/run/lun7"
    yield lambda word: lab.sh(node, f"echo {word} > {place}/{word}").returncode == 0
    node.run("kill", place.split("/")[2])


def stop_pacemaker(node):
    node.signal("pacemakerd", signal.SIGTERM)
    wait_for("Pacemaker has left", lambda: not node.pids("pacemakerd"))


def start_again(lab, node):
    node.pacemaker()
    wait_for("the node is back", lambda: lab.whole(node))
    node.run("crm_resource", "--cleanup")


def alarms(lab, node):
    return [each for each in lab.all_records(node) if each["kind"] == "alarm"]


def resource(node, key, value):
    node.run("crm_resource", "-r", "fs_lun7", "--meta", *(("-p", key, "-v", value) if value else ("-d", key)))


def test_it_is_synced_and_shut_down_before_the_other_node_may_mount(lab):
    active, standby = roles(lab)
    before = len(lab.records(standby, "permit"))
    with container(lab, active) as write:
        assert write("unsynced")
        stop_pacemaker(active)
        wait_for("the verdict", lambda: lab.records(standby, "permit")[before:] or lab.records(standby))
        assert not write("late")
        (alarm,) = alarms(lab, active)
        assert alarm["reason"].endswith("and Pacemaker leaves this node, so it is synced and shut down")
        assert alarm["time"] < lab.records(standby, "permit")[before]["time"]
        assert "leftover-stopped" in lab.enforcer(active, "status", "--json").stdout
    wait_for("the finding ends", lambda: "leftover-stopped" not in lab.enforcer(active, "status", "--json").stdout)
    assert lab.records(standby) == []
    wait_for("the start has ended", lambda: lab.instance(standby) == ("Started", standby.name))
    resource(standby, "target-role", "Stopped")
    wait_for("the stop", lambda: lab.instance(standby)[0] == "Stopped")
    resource(standby, "target-role", "")
    start_again(lab, active)
    assert roles(lab)[0].run("cat", "/run/lun7/unsynced").strip() == "unsynced"


def test_it_goes_on_while_pacemaker_stays_and_is_shut_down_when_that_leaves_later(lab):
    active, standby = roles(lab)
    before = len(alarms(lab, active))
    with container(lab, active) as write:
        resource(standby, "target-role", "Stopped")
        wait_for("the stop", lambda: lab.instance(standby)[0] == "Stopped")
        active.run("sleep", "4")
        assert write("early") and len(alarms(lab, active)) == before
        assert "wwn-" in standby.run("attrd_updater", "-Q", "-n", "enforcer-leftovers", "-N", standby.name)
        stop_pacemaker(active)
        wait_for("the shutdown", lambda: len(alarms(lab, active)) > before, 9)
        assert not write("late")
    resource(standby, "target-role", "")
    wait_for("the start", lambda: lab.instance(standby) == ("Started", standby.name))
    assert standby.run("cat", "/run/lun7/early").strip() == "early"
    start_again(lab, active)


@pytest.mark.parametrize(
    "leave_alone",
    ["crm_resource -r fs_lun7 --meta -p is-managed -v {no}", "crm_attribute -n maintenance-mode -v {yes}"],
    ids=["unmanaged", "maintenance"],
)
def test_that_of_a_resource_which_pacemaker_leaves_alone_goes_on(lab, leave_alone):
    active, standby = roles(lab)
    before = alarms(lab, active)
    with container(lab, active) as write:
        resource(standby, "target-role", "Stopped")
        wait_for("the stop", lambda: lab.instance(standby)[0] == "Stopped")
        active.run("sh", "-c", leave_alone.format(yes="true", no="false"))
        stop_pacemaker(active)
        active.run("sleep", "4")
        assert write("late") and alarms(lab, active) == before
    standby.run("sh", "-c", leave_alone.format(yes="false", no="true"))
    resource(standby, "target-role", "")
    start_again(lab, active)


def test_a_clean_stop_of_pacemaker_raises_no_alarm_and_leaves_no_note(lab):
    active, standby = roles(lab)
    before = alarms(lab, active)
    stop_pacemaker(active)
    wait_for("the move", lambda: lab.instance(standby) == ("Started", standby.name))
    assert alarms(lab, active) == before
    assert "wwn-" not in lab.sh(standby, f"attrd_updater -Q -n enforcer-leftovers -N {standby.name}").stdout


SHUTDOWN = """
import os, sys
from pathlib import Path
from daemon_node import number
from enforcer.daemon.devices.shutdowns import shut_down_mounts, sync_mounts
os.sync = None  # it would wait for every other filesystem too
if sys.argv[2] == "True":
    sync_mounts(Path("/"), [number(sys.argv[1])])
shut_down_mounts(Path("/"), [number(sys.argv[1])], print)
"""


@pytest.mark.parametrize("syncs", [False, True])
def test_only_the_sync_saves_what_was_written_before_a_shutdown(tmp_path, syncs):
    script = 'mount -o commit=300 $1 /mnt; echo unsynced >/mnt/f; "$3" -c "$4" $1 $2'
    script += "; umount /mnt; mount $1 /mnt; cat /mnt/f || :"
    alone = ("env", f"PYTHONPATH={ROOT}:{HERE}", "unshare", "--mount", "--pid", "--fork", "--mount-proc")
    with loop_device(tmp_path) as device:
        said = run(*alone, "sh", "-ec", script, "sh", device, str(syncs), sys.executable, SHUTDOWN)
        assert said.split() == [str(number(device)), *["unsynced"] * syncs]
