# SPDX-License-Identifier: GPL-2.0-or-later
"""Cgroups as systemd, libvirt, Podman, Docker, the kubelet, LXC and Proxmox VE name them."""

from __future__ import annotations

import pytest

from enforcer.umount.users.owners import owner

ID = "0123456789ab" + "c" * 52
POD = "kubepods-burstable-pod12345678_1234_1234_1234_123456789abc.slice"


@pytest.mark.parametrize(
    ("path", "said"),
    [
        ("/system.slice/system-postgresql.slice/postgresql@16-main.service", "postgresql@16-main.service"),
        ("/system.slice/docker.service/inner", "docker.service"),
        ("/init.scope", "init.scope"),
        ("/user.slice/user-1000.slice/session-3.scope", "login session 3 of user 1000"),
        ("/user.slice/user-1000.slice/user@1000.service/app.slice/db.service", "db.service of user 1000"),
        ("/user.slice/user-1000.slice/user@1000.service", "user@1000.service"),
        (f"/user.slice/user-1000.slice/user@1000.service/user.slice/libpod-{ID}.scope", "container 0123456789ab"),
        (r"/machine.slice/machine-qemu\x2d12\x2dweb\x2d1.scope/libvirt/emulator", "virtual machine web-1"),
        (r"/machine.slice/machine-build\x2dhost.scope/payload", "container build-host"),
        (f"/machine.slice/libpod-{ID}.scope/container", "container 0123456789ab"),
        (f"/system.slice/web.service/libpod-payload-{ID}", "web.service"),
        (f"/system.slice/docker-{ID}.scope", "container 0123456789ab"),
        (f"/docker/{ID}", "container 0123456789ab"),
        (f"/kubepods.slice/kubepods-burstable.slice/{POD}/cri-containerd-{ID}.scope",
         "pod 12345678-1234-1234-1234-123456789abc"),
        (f"/kubepods/besteffort/pod12345678-1234-1234-1234-123456789abc/{ID}",
         "pod 12345678-1234-1234-1234-123456789abc"),
        ("/lxc.payload.web/system.slice/nginx.service", "container web"),
        ("/machine/qemu-3-web-1.libvirt-qemu/emulator", "virtual machine web-1"),
        (f"/machine.slice/libpod-conmon-{ID}.scope", "container 0123456789ab"),
        ("/lxc/101/ns", "container 101"),
        ("/qemu.slice/100.scope", "virtual machine 100"),
        ("/", "program postgres"),
    ],
)  # grouped by meaning  # fmt: skip
def test_an_owner_is_the_unit_or_program_that_can_stop_it(path: str, said: str) -> None:
    assert str(owner(f"0::{path}\n".encode(), b"postgres")) == said
    assert str(owner(f"9:name=systemd:{path}\n1:cpu:/\n0::/\n".encode(), b"postgres")) == said


def test_names_of_others_stay_text() -> None:
    assert str(owner(b"0::/system.slice/a\x1b[31m\xff.service\n", b"x")) == r"a\x1b[31m\xff.service"
    assert str(owner(b"", b"a\nb")) == r"program a\x0ab"
