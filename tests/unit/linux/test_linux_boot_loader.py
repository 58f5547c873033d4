# SPDX-License-Identifier: GPL-2.0-or-later
"""The commands for each boot loader are run by a real shell, on its files below a directory."""

from __future__ import annotations

import random
from pathlib import Path

import pytest
from lab_boot_loaders import CMDLINE, GRUB, LOADER_INFO, OPTION, SYSTEMS, Tree

from enforcer.linux import kernel_cmdline


def mend(tree: Tree) -> None:
    """Type the commands twice, and check what must hold for every system."""
    before, change = tree.files(), tree.change()
    assert change.commands and not change.is_set and OPTION in change.remedy and tree.files() == before
    tree.type(change.commands)
    once = tree.files()
    assert tree.lists() == [OPTION] and {"root=/dev/sda1", "quiet"} <= set(tree.next_boot())
    tree.type(change.commands)
    assert tree.files() == once
    assert tree.change().is_set and "only a reboot is missing" in tree.change().remedy


@pytest.mark.parametrize("system", SYSTEMS)
def test_the_next_boot_has_the_present_modules_and_bpf(tmp_path: Path, system: str) -> None:
    mend(Tree(tmp_path / "a b", system))


@pytest.mark.parametrize("system", ["Debian", "SLES", "Proxmox with GRUB"])
@pytest.mark.parametrize(
    "text",
    [
        'GRUB_CMDLINE_LINUX_DEFAULT="quiet lsm=yama,apparmor"',
        "GRUB_CMDLINE_LINUX='lsm=yama quiet'\nGRUB_CMDLINE_LINUX_DEFAULT=lsm=yama\n",
        '  export GRUB_CMDLINE_LINUX="quiet" # try lsm=... later\n#GRUB_CMDLINE_LINUX="lsm=bpf"\n',
        'GRUB_CMDLINE_LINUX="quiet \\\n  lsm=yama \\\n  ro"\n# the end',
        'GRUB_CMDLINE_LINUX="lsm=yama,bpf"\nGRUB_CMDLINE_LINUX="quiet"\n',
        'GRUB_CMDLINE_LINUX="lsm=yama,bpf"\nGRUB_CMDLINE_LINUX_DEFAULT="quiet lsm=yama"\n',
        '# caf\udce9\r\nGRUB_CMDLINE_LINUX="quiet lsm=yama"\r\n',
    ],
)
def test_the_settings_of_grub_as_people_save_them(tmp_path: Path, system: str, text: str) -> None:
    tree = Tree(tmp_path, system)
    tree.write({GRUB: text})
    mend(tree)
    comments = [line for line in text.encode("utf-8", "surrogateescape").split(b"\n") if line.startswith(b"#")]
    assert all(line in (tmp_path / GRUB).read_bytes() for line in comments)


@pytest.mark.parametrize("name", ["50-cloudimg-settings.cfg", "zzz.cfg"])
def test_no_drop_in_overrides_the_option(tmp_path: Path, name: str) -> None:
    tree = Tree(tmp_path, "Debian")
    tree.write({f"{GRUB}.d/{name}": 'GRUB_CMDLINE_LINUX=""\nGRUB_CMDLINE_LINUX_DEFAULT="quiet lsm=yama"'})
    tree.write({f"{GRUB}.d/zzzz.cfg.bak": "GRUB_CMDLINE_LINUX=lsm=$old"})
    mend(tree)


def test_a_link_a_mode_and_other_options_stay(tmp_path: Path) -> None:
    tree = Tree(tmp_path, "SLES")
    tree.write({"etc/real": 'GRUB_CMDLINE_LINUX="quiet x.lsm=1 lsm=yama lsm.debug"\n'})
    (tmp_path / "etc/real").chmod(0o640)
    (tmp_path / GRUB).unlink()
    (tmp_path / GRUB).symlink_to("../real")
    tree.type(tree.change().commands)
    assert tree.next_boot()[2:] == ["quiet", "x.lsm=1", "lsm.debug", OPTION]
    assert (tmp_path / GRUB).is_symlink() and (tmp_path / GRUB).stat().st_mode & 0o777 == 0o640


@pytest.mark.parametrize("value", ["$MODULES", "yama,${MORE}", r"\"yama\"", "yama$MORE"])
def test_a_list_that_is_no_plain_word_is_left_to_a_person(tmp_path: Path, value: str) -> None:
    tree = Tree(tmp_path, "Debian")
    tree.write({GRUB: f'# one\nGRUB_CMDLINE_LINUX="lsm={value}"\n'})
    change = tree.change()
    assert not change.commands and f"{GRUB}:2" in change.remedy and OPTION in change.remedy


def test_an_option_that_has_not_reached_the_menu_is_not_set(tmp_path: Path) -> None:
    tree = Tree(tmp_path, "Debian")
    tree.write({GRUB: f'GRUB_CMDLINE_LINUX_DEFAULT="quiet {OPTION}"\n'})
    assert not tree.change().is_set
    tree.type(["update-grub"])
    assert tree.change().is_set and not tree.change().commands
    tree.write({GRUB: "GRUB_CMDLINE_LINUX=quiet\n"})  # the next kernel would lose it
    mend(tree)


@pytest.mark.parametrize("system", ["Proxmox with systemd-boot", "systemd-boot", "unified image", "sdbootutil"])
@pytest.mark.parametrize(
    "text",
    [
        "root=/dev/sda1 quiet",
        "lsm=yama root=/dev/sda1 lsm=bpf,yama\tlsm=yama quiet \r\n\r\n",
        'root=/dev/sda1 lsm="yama" quiet\nlsm=yama\n',
        "root=/dev/sda1 quiet -- single\n",
        "root=/dev/sda1 quiet --\n",
    ],
)
def test_the_file_of_the_command_line_as_people_save_it(tmp_path: Path, system: str, text: str) -> None:
    tree = Tree(tmp_path, system)
    tree.write({CMDLINE: text})
    mend(tree)
    words = (tmp_path / CMDLINE).read_text().split("\n")[0].partition(" -- ")[0].split()
    assert OPTION in words


@pytest.mark.parametrize("system", ["sdbootutil", "systemd-boot"])
def test_a_new_file_of_the_command_line_has_the_options_of_the_usual_entry(tmp_path: Path, system: str) -> None:
    tree, usual = Tree(tmp_path, system), "root=/dev/sda1 quiet a='$(b)'"
    (tmp_path / CMDLINE).unlink()
    entry = SYSTEMS[system][0]
    tree.write({entry: f"options {usual} lsm=yama\n", entry.replace(".conf", "-2.conf"): f"options {usual} single\n"})
    tree.write({"proc/cmdline": f"initrd=\\EFI\\x {usual} enforcer=off lsm=yama single\n"})
    mend(tree)
    assert (tmp_path / CMDLINE).read_text() == f"{usual} {OPTION}\n"


@pytest.mark.parametrize("system", SYSTEMS)
@pytest.mark.parametrize("has_file", [True, False])
def test_no_option_of_this_one_boot_is_stored(tmp_path: Path, system: str, has_file: bool) -> None:
    tree = Tree(tmp_path, system)
    if not has_file:
        (tmp_path / CMDLINE).unlink(missing_ok=True)
    tree.write({"proc/cmdline": (tmp_path / "proc/cmdline").read_text().strip() + " nomodeset init=/bin/bash\n"})
    change = tree.change()
    assert change.commands or f"{CMDLINE}, and ask again" in change.remedy
    tree.type(change.commands)
    assert [path for path, text in tree.files().items() if b"nomodeset" in text] == [tmp_path / "proc/cmdline"]


@pytest.mark.parametrize("system", SYSTEMS)
@pytest.mark.parametrize("typed", ["apparmor=0", "lsm=yam"])
def test_a_module_that_is_off_for_one_boot_is_not_left_out_for_ever(tmp_path: Path, system: str, typed: str) -> None:
    tree = Tree(tmp_path, system)
    tree.write({"proc/cmdline": f"{(tmp_path / 'proc/cmdline').read_text().strip()} {typed}\n"})
    assert not tree.change().commands and f"{typed} is in no boot entry" in tree.change().remedy
    tree.write({CMDLINE: f"root=/dev/sda1 quiet {typed}\n"})
    assert tree.change().commands


@pytest.mark.parametrize("system", ["RHEL", "systemd-boot"])
def test_later_kernels_get_the_option_too(tmp_path: Path, system: str) -> None:
    mend(Tree(tmp_path, system))
    assert OPTION in (tmp_path / CMDLINE).read_text().split()


def test_the_entries_of_another_system_stay(tmp_path: Path) -> None:
    tree, other = Tree(tmp_path, "systemd-boot"), "efi/loader/entries/other.conf"
    tree.write({other: "options root=/dev/sdb1 lsm=selinux\n"})
    mend(tree)
    assert (tmp_path / other).read_text() == "options root=/dev/sdb1 lsm=selinux\n"


@pytest.mark.parametrize(
    ("files", "why"),
    [
        ({"proc/cmdline": "BOOT_IMAGE=/vmlinuz lsm=yama,bpf"}, "CONFIG_BPF_LSM"),
        ({"run/ostree-booted": ""}, "ostree"),
        ({f"{GRUB}.d/\x1b[2J.cfg": "GRUB_CMDLINE_LINUX=lsm=yama"}, "cannot be printed"),
        ({"etc/os-release": "ID=rhel", GRUB: "GRUB_ENABLE_BLSCFG=true"}, "dnf install grubby"),
    ],
)
def test_no_command_is_printed_where_none_helps(tmp_path: Path, files: dict[str, str], why: str) -> None:
    tree = Tree(tmp_path, "Debian")
    tree.write(files)
    assert why in tree.change().remedy and not tree.change().commands and not tree.change().is_set


def test_without_a_known_boot_loader_the_option_is_still_named(tmp_path: Path) -> None:
    tree = Tree(tmp_path, "Debian")
    (tmp_path / "usr/sbin/update-grub").unlink()
    assert OPTION in tree.change().remedy and not tree.change().commands


def test_any_command_line_keeps_its_other_arguments(tmp_path: Path) -> None:
    tree, chance = Tree(tmp_path, "systemd-boot"), random.Random(1)
    pool = ["ro", "lsm=a,b", "lsm=", "x.lsm=1", "lsm.debug", "a=&/\\1", "b='c'", "é", "lsm=bpf"]
    for _ in range(30):
        words = ["root=x", *chance.choices(pool, k=5)]
        chance.shuffle(words)
        tree.write({CMDLINE: "".join(word + chance.choice([" ", "\t", "\n", "\r\n"]) for word in words)})
        tree.type([kernel_cmdline.set_option_command(tmp_path / CMDLINE, OPTION)] * 2)
        found = (tmp_path / CMDLINE).read_text().split()
        found.remove(OPTION)
        assert found == [word for word in words if not word.startswith("lsm=")]


def test_refind_is_not_taken_for_systemd_boot(tmp_path: Path) -> None:
    tree = Tree(tmp_path, "unified image")
    (tmp_path / LOADER_INFO).unlink(missing_ok=True)
    tree.write({"boot/refind_linux.conf": '"Boot" "root=/dev/sda1"\n'})
    assert not tree.change().commands and "refind_linux.conf" in tree.change().remedy
