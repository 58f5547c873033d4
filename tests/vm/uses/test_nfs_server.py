# SPDX-License-Identifier: GPL-2.0-or-later
"""The kernel's NFS server keeps the files of its clients open after an unexport. ``enforcer uses`` names them."""

from __future__ import annotations

import json
import shlex

import pytest

from tools.lab import pace
from tools.lab.cluster import Cluster
from tools.lab.machines.vm import Node
from tools.lab.story import Story
from tools.lab.unpacked import unpacked

PLACE = "/srv/nfs data"
SERVE = """set -e; export LD_LIBRARY_PATH=/opt
mkdir -p /var/lib/nfs/v4recovery /run/rpcbind; touch /var/lib/nfs/{etab,rmtab} /etc/exports
mount -t nfsd none /proc/fs/nfsd
/opt/exportfs -o rw,no_root_squash,fsid=0,no_subtree_check "192.0.2.0/24:$EXPORT"
/opt/rpc.mountd &>/dev/null </dev/null; /opt/rpc.nfsd -G 10 -L 10 2"""
RPC = """set -e; export LD_LIBRARY_PATH=/opt; modprobe -a nfsd nfsv3 nfsv4 btrfs; ip link set lo up
mkdir -p /var/lib/nfs/sm /var/lib/nfs/sm.bak /run/rpcbind
grep -q ^_rpc /etc/passwd || echo _rpc:x:0:0::/:/bin/false >>/etc/passwd
/opt/rpcbind &>/dev/null </dev/null; /opt/rpc.statd --no-notify &>/dev/null </dev/null"""
LOCK = "exec 3>>/run/c/log && flock 3 && touch /run/locked && exec sleep 600"


def furnish(node: Node) -> None:
    root = unpacked("nfs-kernel-server", "nfs-common", "rpcbind", "libwrap0")
    for name in ("exportfs", "rpc.mountd", "rpc.nfsd", "rpc.statd", "rpcbind", "libwrap.so.0"):
        file = next(each for each in root.rglob(name) if each.parent.name == "sbin" or ".so" in name)
        node.put(f"/opt/{name}", file.read_bytes(), 0o755)
    node.run(RPC, 120, check=True)


@pytest.mark.parametrize(
    ("version", "fstype", "kind", "name", "has"),
    [("4.2", "btrfs", "nfs-client", "192.0.2.2", "1 locked"), ("3", "ext4", "nfs-locks", "lockd", "1 lock")],
)
def test_a_client_is_named_and_the_remedy_frees_the_filesystem(
    cluster: Cluster, story: Story, spoils: None, version: str, fstype: str, kind: str, name: str, has: str
) -> None:
    server, client = cluster.nodes
    for node in cluster.nodes:
        furnish(node)
    disk = server.device(cluster.xfs)
    place = shlex.quote(PLACE)
    story.works(server, f"wipefs -qa {disk} && mkfs.{fstype} -q {disk} && mkdir -p {place} && mount {disk} {place}")
    export = f"{PLACE}/part"
    story.works(server, f"{'btrfs subvolume create' if fstype == 'btrfs' else 'mkdir'} {shlex.quote(export)}")
    story.works(server, f"EXPORT={shlex.quote(export)}; {SERVE}")
    source = shlex.quote(f"192.0.2.1:{export if version == '3' else '/'}")
    options = f"vers={version},proto=tcp,addr=192.0.2.1,soft"
    story.works(client, f"mkdir /run/c && mount -i -t nfs -o {options} {source} /run/c", 120)
    holder = client.spawn(LOCK)
    pace.until(120, lambda: client.run("test -e /run/locked").ok, holder.output)
    story.works(server, f"/opt/exportfs -ua; /opt/exportfs -f; ! umount {place}")

    (use,) = json.loads(story.works(server, cluster.cli(f"uses --json {place}")).out)["kernel"]
    assert (use["kind"], use["name"]) == (kind, name) and has in use["detail"], use
    assert use["remedy"] in story.works(server, cluster.cli(f"uses {disk}")).out
    plan = json.loads(server.run(cluster.cli(f"umount --plan --json {place}"), 60).out)
    assert [name in each and use["remedy"] in each for each in plan["in_the_way"]] == [True], plan

    story.works(server, use["remedy"])
    assert json.loads(story.works(server, cluster.cli(f"uses --json {place}")).out)["kernel"] == []
    story.works(server, f"umount {place}")
