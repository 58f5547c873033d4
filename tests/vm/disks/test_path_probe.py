# SPDX-License-Identifier: GPL-2.0-or-later
"""With ``find_multipaths smart``, multipath asks by an exclusive read whether this node uses a new path."""

from __future__ import annotations

from tools.lab import pace

# multipath takes a path's WWID from udev. The rules that would start maps and arrays are hidden.
UDEV = """set -e; modprobe dm-multipath; mkdir -p /run/udev/rules.d; cd /run/udev/rules.d
touch 60-multipath.rules 69-lvm.rules 64-md-raid-assembly.rules
/lib/systemd/systemd-udevd --daemon >/dev/null 2>&1 </dev/null
udevadm trigger {}; udevadm settle; udevadm control --exit"""
CLAIM = "import os, time; os.open('{}', os.O_RDONLY | os.O_EXCL); print('claimed', flush=True); time.sleep(600)"


def test_multipath_learns_only_of_this_nodes_uses_and_other_tools_of_all(spoils, story, cluster, one, two):
    path = two.device(cluster.twin)
    two.put("/etc/multipath.conf", "defaults {\n find_multipaths smart\n}\n")
    two.run(UDEV.format(" ".join(two.paths(cluster.twin))), 120, check=True)

    def is_taken_for_multipath():
        said = two.run(f"multipath -v3 -c {path} 2>&1", 120).out
        assert "DM_MULTIPATH_DEVICE_PATH=" in said, said
        return 'DM_MULTIPATH_DEVICE_PATH="0"' not in said

    local = two.spawn(f'exec python3 -IS -c "{CLAIM.format(path)}"')
    pace.until(30, lambda: "claimed" in local.output(), local.output)
    assert not is_taken_for_multipath()
    local.kill()
    cluster.wait_free(two, path)

    one.spawn(f"exec sleep 600 3<>{one.device(cluster.twin)}")
    pace.until(30, lambda: cluster.leases(two), "node-1 has not got the disk")
    mark = cluster.twin.mark()
    assert is_taken_for_multipath()
    assert "apparently in use" in two.run(f"mkfs.ext4 {path} 2>&1", 60).out
    assert "resource busy" in two.run(f'python3 -IS -c "{CLAIM.format(path)}"', 60).err
    assert not cluster.twin.writes_of(two, since=mark)
