# SPDX-License-Identifier: GPL-2.0-or-later
"""A new initramfs on a /boot of its own, as a boot loader finds it after a reset."""

from tools.lab.cluster import CHECKOUT

REPLACE = """
from pathlib import Path
from enforcer.boot.hold import boot_files
boot_files.replace(Path("/tmp/boot/6.12/new"), Path("/tmp/boot/6.12/image"), Path("/"))
"""
FAILING_FREEZE = """
import errno, fcntl, os
def fail(*_):
    raise OSError(errno.EIO, os.strerror(errno.EIO))
fcntl.ioctl = fail
"""


def test_a_replaced_file_is_found_without_the_journal_and_boot_stays_writable(one):
    def sh(command):
        return one.run(command, 120, check=True).out

    one.put("/tmp/replace.py", REPLACE)
    sh("mkdir /tmp/boot /tmp/reset; truncate -s 320M /tmp/boot.img; mkfs.xfs -qK /tmp/boot.img")
    sh("mount -o loop /tmp/boot.img /tmp/boot; mkdir /tmp/boot/6.12")
    sh("echo before > /tmp/boot/6.12/image; umount /tmp/boot")
    try:
        sh("mount -o loop /tmp/boot.img /tmp/boot; echo after > /tmp/boot/6.12/new")
        sh(f"cd {CHECKOUT}; python3 < /tmp/replace.py")
        sh("cp --sparse=always /tmp/boot.img /tmp/reset.img; touch /tmp/boot/later")
        sh("mount -o loop,ro,norecovery,nouuid /tmp/reset.img /tmp/reset")
        assert sh("ls /tmp/reset/6.12; cat /tmp/reset/6.12/image").split() == ["image", "after"]
    finally:
        one.run("umount /tmp/boot /tmp/reset; rm -r /tmp/boot /tmp/reset /tmp/boot.img /tmp/reset.img /tmp/replace.py")


def test_a_boot_without_a_freeze_takes_the_file_and_a_failed_freeze_names_it(one):
    def replace(before=""):
        one.put("/tmp/replace.py", before + REPLACE)
        return one.run(f"echo after > /tmp/boot/6.12/new; cd {CHECKOUT}; python3 < /tmp/replace.py 2>&1", 120)

    one.run("mkdir /tmp/boot; truncate -s 8M /tmp/boot.img; mkfs.vfat /tmp/boot.img", 120, check=True)
    try:
        one.run("modprobe -a vfat nls_cp437 nls_ascii nls_utf8", 120, check=True)
        one.run("mount -o loop /tmp/boot.img /tmp/boot && mkdir /tmp/boot/6.12", 120, check=True)
        assert replace().out == ""
        assert one.run("cat /tmp/boot/6.12/image", check=True).out.strip() == "after"
        assert "check that before a reboot: '/tmp/boot/6.12/image'" in replace(FAILING_FREEZE).out
    finally:
        one.run("umount /tmp/boot; rm -r /tmp/boot /tmp/boot.img /tmp/replace.py")
