# SPDX-License-Identifier: GPL-2.0-or-later
"""Images are rebuilt unasked, by a promotion, a reload and the package, beside the real daemon."""

from __future__ import annotations

import fcntl
import gzip
import json
import os
import struct
import threading

import pytest
from lab_day import fits
from lab_hold import DRACUT, IMAGE, STARTERS, SYSTEM, rule

from enforcer.boot.hold import images, initramfs, rebuilding, switch, system_stacks
from enforcer.boot.hold.hold_list import LIST
from enforcer.boot.hold.rebuilding import ImageRebuilder
from enforcer.install import layout, package, safe_boot

HOOK = "etc/initramfs/post-update.d/loader"
UNIFIED = "boot/efi/EFI/Linux/linux.efi"


@pytest.fixture
def node(node):
    """A node that enforces on a mirror, and whose image is from before the hold."""
    node.mirror(node.disk("sda"))
    return node.has({layout.GENERATOR[1:]: ""}).build()


def reload(node):
    said = node.run("policy", "reload", "--json")
    fits(done := json.loads(said.out), "policy", "reload")
    assert said.code == 0
    return done | {"findings": [each for each in done["findings"] if each["code"].startswith("boot-")]}


def content(node, path=IMAGE):
    return (node.root / path).read_bytes()


def as_unified(initrd):
    """Make a PE file with two sections, and a signature after them."""
    head = b"MZ".ljust(0x3C, b"\0") + struct.pack("<I", 64) + struct.pack("<4s2xH12xH2x", b"PE\0\0", 2, 16) + bytes(16)
    head += struct.pack("<8sI8xI16x", b".linux", 8, 504) + struct.pack("<8sI8xI16x", b".initrd", len(initrd), 512)
    return head.ljust(512, b"\1") + initrd + b"signature"


@pytest.mark.parametrize(("word", "schema"), [("auditwwn", "policy-promote"), ("--all", "policy-promote-all")])
@pytest.mark.parametrize("status", [0, 3])
def test_a_promotion_rebuilds_the_image_and_succeeds_also_if_that_fails(node, word, schema, status):
    node.shared.append(f"wwn-0x6{'a' * 31}")
    node.policy(rule("audit", "wwn-*")).tool_status = status
    said = node.run("policy", "promote", word, "--json")
    fits(done := json.loads(said.out), schema)
    assert said.code == 0 and switch.is_on(node.root), said
    assert done["rebuilt"] == [str(node.root / IMAGE)] * (not status) and bool(node.found()) is bool(status)
    assert ("exit code 3" in said.err and "exit code 3" in str(done["warnings"])) is bool(status)


@pytest.mark.parametrize(("in_image", "tool"), [({}, "mkinitramfs"), (DRACUT, "dracut")])
def test_a_reload_rebuilds_with_the_images_own_tool_and_the_next_one_reads_no_image(node, in_image, tool, monkeypatch):
    node.in_image |= in_image
    done = reload(node.build())
    assert done["rebuilt"] == [str(node.root / IMAGE)] and "boot-starts-stack" not in str(done)
    assert [(each[0], each[-1]) for each in node.tools] == [(tool, "6.12")] and node.found() == []
    monkeypatch.setattr(initramfs, "read", lambda *_, **__: pytest.fail("an image was read again"))
    assert reload(node)["rebuilt"] == [] and len(node.tools) == 1


def test_an_image_is_rebuilt_for_another_script_and_for_a_new_stack_of_the_system_but_not_for_a_lun(node):
    reload(node.has({SYSTEM: "lv own/root\n"}))
    node.disk("sdb")
    assert not reload(node)["rebuilt"]
    assert reload(node.has({SYSTEM: "lv own/root\nmd 12:34\n"}))["rebuilt"]
    assert reload(node.has({system_stacks.SCRIPT: content(node, system_stacks.SCRIPT) + b"# later\n"}))["rebuilt"]


@pytest.mark.parametrize("fault", ["fails", "builds no hold", "builds half a file", "builds nothing"])
def test_the_old_image_stays_unless_the_new_one_is_read_back_with_the_hold(node, fault):
    before, build = content(node), node.build
    node.tool_status = 3 * (fault == "fails")
    node.build = {
        "fails": build,
        "builds no hold": lambda into: into.write_bytes(before + bytes(4)),
        "builds half a file": lambda into: build(into=into) and os.truncate(into, into.stat().st_size - 130),
        "builds nothing": lambda into: None,
    }[fault]
    done = reload(node)
    assert "is not rebuilt" in done["warnings"][0] and [each["code"] for each in done["findings"]] == [safe_boot.CODE]
    assert content(node) == before and [*(node.root / "boot").iterdir()] == [node.root / IMAGE]
    node.tool_status, node.build = 0, build
    assert reload(node)["rebuilt"] and node.found() == []


def test_a_failure_does_not_stop_the_other_images_and_the_file_of_a_killed_run_goes(node):
    node.has({"usr/lib/modules/6.1/modules.dep": "", "boot/initrd.img-6.1": content(node)})
    node.has({"boot/.initrd.img-6.12.77.new": "half"})
    build = node.build
    node.build = lambda into: build(into=into) if "6.12" in into.name else None
    assert reload(node)["rebuilt"] == [str(node.root / IMAGE)] and not [*node.root.glob("boot/.*")]
    assert node.found() == [(safe_boot.CODE, str(node.root / "boot/initrd.img-6.1"))]


@pytest.mark.parametrize("case", ["unreadable", "of another tool", "its tool is gone", "no updates", "unknown system"])
def test_an_image_that_must_not_be_rebuilt_unasked_stays_and_is_a_finding(node, case):
    remedy = "the tool that has made it"
    if case == "unreadable":
        node.has({IMAGE: "made by hand"})
    elif case == "of another tool":
        node.in_image = STARTERS
        node.build()
    elif case == "its tool is gone":  # dracut has replaced it, and has never built an image here
        (node.root / "usr/sbin/mkinitramfs").unlink()
    elif case == "no updates":
        node.has({"etc/initramfs-tools/update-initramfs.conf": "update_initramfs=no\n"})
        remedy = "forbids updates"
    else:
        (node.root / SYSTEM).unlink()
        remedy = "are unknown"
    (found,) = reload(node)["findings"]
    assert remedy in found["remedy"] and not node.tools
    node.stop()
    assert safe_boot.secure(node.socket, node.rebuilder(), (), asked=False).rebuilt == [] and not node.tools
    assert node.has({SYSTEM: ""}).run("setup", "--hold").code == 0 and node.found() == []


def test_a_unified_kernel_image_is_never_rebuilt_and_is_a_finding_until_it_has_the_hold(node):
    node.has({UNIFIED: as_unified(gzip.compress(content(node)))})
    assert node.run("setup", "--hold").code == 1 and len(node.tools) == 1
    assert "unified kernel image" in node.exposed() and "lacks the hold" in node.exposed()
    assert node.has({UNIFIED: as_unified(gzip.compress(content(node)))}).exposed() == ""
    for other in (b"", b"MZ" + bytes(600), as_unified(content(node))[:700]):
        assert "cannot be read" in node.has({UNIFIED: other}).exposed()


@pytest.mark.parametrize("in_image", [{}, DRACUT])
def test_the_boot_loaders_hooks_get_the_new_image_under_its_name(node, in_image):
    node.in_image |= in_image
    copy = "boot/efi/token/6.12/initrd.img-6.12"
    node.build().has({copy: content(node), HOOK: f'#!/bin/sh\ncp "$2" {node.root}/boot/efi/token/"$1"/\n'})
    (node.root / HOOK).chmod(0o755)
    assert reload(node)["rebuilt"] == [str(node.root / IMAGE)] and content(node, copy) == content(node)
    assert node.found() == [] and len([*(node.root / copy).parent.iterdir()]) == 1


@pytest.mark.parametrize(
    ("old", "lost"),
    [
        ({"usr/lib/modules/6.12/extra/zfs.ko.xz": ""}, "zfs"),
        ({"usr/lib/dracut/modules.txt": "multipath\n"}, "multipath"),
    ],
)
def test_an_image_that_would_lose_what_finds_the_root_is_replaced_only_on_request(node, old, lost):
    node.has({"proc/modules": "zfs 1 0\n", "sys/module/dm_multipath/refcnt": "1"})
    node.build({"usr/lib/modules/6.12/kernel/floppy.ko": "", **old})
    before = content(node)
    assert f"lacks {lost};" in reload(node)["warnings"][0] and content(node) == before and node.found()
    assert node.run("setup", "--hold").code == 0 and node.found() == []


def test_a_generic_image_is_rebuilt_without_the_modules_whose_drivers_nothing_has_loaded(node):
    node.build({"usr/lib/dracut/modules.txt": "btrfs\ncrypt\niscsi\nnfs\n"})
    assert reload(node)["rebuilt"] == [str(node.root / IMAGE)] and node.found() == []


def test_a_failed_hook_is_a_finding_until_a_reload_has_run_it_again(node):
    (node.has({HOOK: f"#!/bin/sh\ntest -e {node.root}/mended\n"}).root / HOOK).chmod(0o755)
    assert reload(node)["rebuilt"] and node.found() == [(safe_boot.CODE, str(node.root / IMAGE))]
    assert not reload(node.has({"mended": ""}))["rebuilt"] and node.found() == []


def test_a_hook_that_fails_is_a_warning(node):
    node.has({HOOK: "#!/bin/sh\nexit 1\n"})
    (node.root / HOOK).chmod(0o755)
    done = reload(node)
    assert done["rebuilt"] and "the old one may still be used: run-parts has failed" in done["warnings"][0]


@pytest.mark.parametrize("is_loaded", [False, True])
def test_the_image_of_debians_kdump_is_rebuilt_from_its_own_settings_and_loaded_if_it_was(node, is_loaded):
    node.has({"var/lib/kdump/initrd.img-6.12": content(node), "sys/kernel/kexec_crash_loaded": f"{is_loaded:d}\n"})
    assert len(reload(node)["rebuilt"]) == 2 and node.found() == []
    assert node.tools[1][:3] == ["mkinitramfs", "-d", str(node.root / "var/lib/kdump/initramfs-tools")]
    assert node.tools[2:] == [["kdump-config", "reload"]] * is_loaded


def test_the_squashed_image_of_red_hats_kdump_is_judged_by_its_modules_and_its_age(node):
    path, build = "boot/initramfs-6.12kdump.img", node.build
    node.in_image = {"squash-root.img": "\0" * (5 << 20), "usr/lib/dracut/modules.txt": "kdumpbase\n"}
    build(into=path).has({"usr/sbin/mkdumprd": "", "sys/kernel/kexec_crash_loaded": "1"})
    (node.root / IMAGE).unlink()
    node.in_image["usr/lib/dracut/modules.txt"] += "enforcer-hold\n"
    assert reload(node)["rebuilt"] == [str(node.root / path)] and node.found() == []
    assert [each[:2] for each in node.tools] == [["mkdumprd", "-f"], ["kdumpctl", "reload"]]
    os.utime(node.root / path, (1, 1))
    assert "another version" in node.exposed()


def test_without_a_daemon_the_images_are_rebuilt_if_the_hold_is_on(node):
    assert safe_boot.secure(node.socket, node.rebuilder(), (), asked=False).warnings == [] and not node.tools
    node.has({LIST: "rules=''"})
    outcome = safe_boot.secure(node.socket, node.rebuilder(), (), asked=False)
    assert outcome.rebuilt == [str(node.root / IMAGE)] and outcome.warnings == []


def test_a_second_rebuild_waits_for_the_first_and_finds_nothing_to_do(node):
    node.has({LIST: "rules=''"})
    waits, results = threading.Event(), []
    second = ImageRebuilder(node.root, node._tool, lambda _: waits.set())
    thread = threading.Thread(target=lambda: results.append(second.rebuild(with_hold=True, asked=False)))

    def first_tool(command):
        thread.start()
        assert waits.wait(30)
        return node._tool(command)

    assert ImageRebuilder(node.root, first_tool, print).rebuild(with_hold=True, asked=False).rebuilt
    thread.join()
    assert results == [rebuilding.RebuildResult()] and len(node.tools) == 1
    with (node.root / rebuilding.LOCK).open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)


def test_a_rebuild_that_no_hold_overtakes_leaves_the_image_without_the_hold(node):
    before = content(node.has({LIST: "rules=''"}))

    def tool(command):
        node._tool(command)
        switch.turn_off(node.root)
        return 0

    (failure,) = ImageRebuilder(node.root, tool, print).rebuild(with_hold=True, asked=False).failures
    assert "switched off meanwhile" in failure and content(node) == before


def removal_says(node, capsys):
    node.stop()
    package.remove_hold(node.rebuilder(), was_on=switch.turn_off(node.root))
    return capsys.readouterr().err


def test_a_removal_keeps_the_image_if_the_tool_fails_and_the_next_one_rebuilds_it(node, capsys):
    reload(node)
    before, node.tool_status = content(node), 3
    assert "but keeps the hold" in removal_says(node, capsys) and content(node) == before
    node.tool_status = 0
    assert removal_says(node, capsys) == "" and not images.read(*images.find(node.root)).has_hold
    assert removal_says(node, capsys) == "" and len(node.tools) == 3


def test_a_removal_overwrites_no_image_that_it_cannot_read(node, capsys):
    reload(node)
    node.has({IMAGE: "made by hand"})
    assert "cannot be read" in removal_says(node, capsys) and len(node.tools) == 1
    assert removal_says(node, capsys) == "", "the hold is off now, as on a node that never had it"
