# SPDX-License-Identifier: GPL-2.0-or-later
"""A disk stays mounted under a cut, while its node gets another host name, other settings, or another version."""

import subprocess
import sys
import time

import pytest

from enforcer import __version__
from tools.lab import pace, variants
from tools.lab.cluster import CHECKOUT
from tools.lab.ends import KEEPER_KILLED
from tools.lab.promise import promise
from tools.lab.uses import ways

pytestmark = [pytest.mark.disruptive, pytest.mark.usefixtures("spoils")]

EDIT = "hostname db.example.com; sed -i '/^name =/d; /^cut =/d' /etc/enforcer/enforcer.toml"
# An emulated CPU starts Python too slowly for a cut, so the next program is loaded before the last one ends.
NEXT = """
import fcntl, importlib, sys
sys.path.insert(0, "")
import enforcer.keeper.duties, enforcer.revoker.serving
from enforcer.stores.etcd.connection import access
from enforcer.stores.etcd import session, verifying_client
program = importlib.import_module(f"enforcer.{sys.argv[1]}.main")
with open(f"/run/enforcer/{sys.argv[1]}.lock") as lock:
    open("/run/loaded", "w").close()
    fcntl.flock(lock, fcntl.LOCK_EX)
sys.exit(program.main([]))
"""


def restart(node, program):
    """Replace keeper or revoker by today's."""
    pid = node.run(f"awk '$1 == \"{program}\" {{ print $2 }}' /run/starts").out.split()[-1]
    node.put("/run/next.py", NEXT)
    node.spawn(f"cd {CHECKOUT}; exec {sys.executable} /run/next.py {program} >>/run/{program}.log 2>&1")
    node.run(f"until rm /run/loaded; do sleep 0.2; done 2>/dev/null; kill {pid}", 90, check=True)


def mount_under_a_cut(story, cluster, node):
    promise(node, cluster)
    story.works(node, f"mount {story.part(node)} {ways.MOUNT_POINT}")
    assert [each["guarantee"] for each in cluster.leases(node)] == ["cut"]


def stays_the_holder(story, cluster, one, two):
    story.refused(two, ways.MOUNTS[0], story.part(two), "node-1")
    story.works(one, f"touch {ways.MOUNT_POINT}/f && sync {ways.MOUNT_POINT}/f")
    status = cluster.ask(one, "status")
    assert (status["node"], status["version"], status["lost"]["guarantee"]) == ("node-1", __version__, "none")
    assert [each["guarantee"] for each in cluster.leases(one)] == ["cut"] and status["self_fencing_leases"] == 1
    assert [each["setting"] for each in status["pending"]] == ["lost.cut", "node.name"]


def test_a_new_host_name_gives_no_second_writer_and_the_cut_still_comes(story, cluster, one, two):
    mount_under_a_cut(story, cluster, one)
    story.works(one, EDIT)
    restart(one, "keeper")
    time.sleep(cluster.ttl_s + 6)
    stays_the_holder(story, cluster, one, two)
    print(one.run(cluster.cli("status"), 120).out)
    one.link(False)
    pace.until(60, lambda: two.run(f"mount {story.part(two)} {ways.MOUNT_POINT}").ok, "no takeover", every_s=2)
    since = story.mark()
    assert not one.run(f"touch {ways.MOUNT_POINT}/g && sync {ways.MOUNT_POINT}/g").ok
    story.untouched(one, since)


def test_a_lease_from_after_a_withdrawal_outlasts_a_pause_of_the_machine(story, cluster, one, two):
    mount_under_a_cut(story, cluster, one)
    story.works(one, "sed -i '/^hypervisor_pauses/s/no/yes/' /etc/enforcer/enforcer.toml")
    restart(one, "keeper")
    cluster.stop_daemon(one)
    cluster.ready(one, 300, daemon=cluster.start_daemon(one))
    assert [each["guarantee"] for each in cluster.leases(one)] == ["cut"]
    story.works(one, f"umount {ways.MOUNT_POINT}")
    cluster.wait_free(one, story.part(one))
    story.works(one, f"mount {story.part(one)} {ways.MOUNT_POINT}")
    assert "hypervisor_pauses" in cluster.ask(one, "status")["lost"]["reason"]
    one.pause()
    try:
        time.sleep(cluster.ttl_s + 10)  # longer than a takeover after a cut needs
        record = story.refused(two, ways.MOUNTS[0], story.part(two), "node-1")
        assert record["reason"].startswith("stranded: node-1"), record
    finally:
        one.resume()
    story.works(one, f"touch {ways.MOUNT_POINT}/f && sync {ways.MOUNT_POINT}/f")
    assert [each["guarantee"] for each in cluster.leases(two)] == ["none"]


def test_an_upgrade_from_0_4_takes_the_terms_of_what_runs(story, cluster, one, two, tmp_path):
    source = variants.released_0_4(tmp_path)
    subprocess.run([sys.executable, "-m", "compileall", "-q", source / "enforcer"], check=True)
    for node in (one, two):
        variants.detach(cluster, node)
        node.put("/run/old.tar", subprocess.check_output(["tar", "-cC", source, "enforcer"]))
        story.works(node, f"{KEEPER_KILLED}; rm /run/enforcer/terms.* /run/enforcer/no-lease-*")
        story.works(node, "sed -i 's/^.daemon./&\\nprotect = false/' /etc/enforcer/enforcer.toml")
        story.works(
            node,
            f"mkdir /run/old; tar -xf /run/old.tar -C /run/old; sed -i 's,cd {CHECKOUT},cd /run/old,' /run/start-*",
        )
        cluster.start(node)
    for node in (one, two):
        cluster.ready(node, 240)
        assert cluster.ask(node, "status")["version"] == "0.4.0"
    mount_under_a_cut(story, cluster, one)
    story.works(one, f"{EDIT}; sed -i 's,cd /run/old,cd {CHECKOUT},' /run/start-*")
    for program in ("revoker", "keeper"):
        restart(one, program)
    cluster.stop_daemon(one)
    cluster.ready(one, 300, daemon=cluster.start_daemon(one))
    stays_the_holder(story, cluster, one, two)
    story.works(one, f"umount {ways.MOUNT_POINT}")
    story.works(two, f"mount {story.part(two)} {ways.MOUNT_POINT}")
