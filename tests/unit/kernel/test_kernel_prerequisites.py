# SPDX-License-Identifier: GPL-2.0-or-later
"""Each thing that is missing is one sentence and one remedy, and one that is about the caller is told apart."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from enforcer.install import package
from enforcer.kernel import hooks, prerequisites, program
from enforcer.kernel.prerequisites import Prerequisite, check, require
from enforcer.util.errors import Exit, PermissionRefused, PrerequisiteMissing

LOADING = "LSM programs can be loaded"


class Machine:
    """Files below a directory, and what the kernel's BTF and bpf(2) would say."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.functions = dict.fromkeys(
            [*hooks.KFUNCS, *(each.function for each in hooks.HOOKS)], hooks.KernelFunction(1, 1)
        )
        self.loads = True
        self.asked = 0
        self.write("/proc/self/status", "Name:\tx\nCapEff:\t000001ffffffffff\n")
        self.write("/proc/self/mounts", "bpf /sys/fs/bpf bpf rw 0 0\n")
        self.write("/sys/kernel/security/lsm", "lockdown,capability,bpf")
        self.write("/sys/kernel/security/lockdown", "[none] integrity confidentiality")
        self.write("/sys/kernel/btf/vmlinux", "")
        self.write("/sys/fs/cgroup/cgroup.controllers", "")
        self.write("/proc/self/timens_offsets", "monotonic           0         0\nboottime            0         0\n")
        self.enter("pid", 4026531836)
        self.enter("user", 4026531837)
        self.write("/dev/fuse", "")
        self.write("/enforcer.bpf.o", "")

    def path(self, path: str) -> Path:
        return self.root / path.lstrip("/")

    def write(self, path: str, text: str) -> None:
        self.path(path).parent.mkdir(parents=True, exist_ok=True)
        self.path(path).write_text(text)

    def enter(self, kind: str, number: int) -> None:
        link = self.path(f"/proc/self/ns/{kind}")
        link.parent.mkdir(exist_ok=True)
        link.unlink(missing_ok=True)
        link.symlink_to(f"{kind}:[{number}]")

    def can_load(self) -> Prerequisite:
        self.asked += 1
        return Prerequisite(LOADING, self.loads, "the kernel's word", "another kernel")


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Machine:
    made = Machine(tmp_path)
    monkeypatch.setattr(prerequisites, "Path", lambda path: made.path(str(path)))
    monkeypatch.setattr(hooks, "BTF", made.path("/sys/kernel/btf/vmlinux"))
    monkeypatch.setattr(hooks, "functions", lambda *_: made.functions)
    monkeypatch.setattr(prerequisites, "_check_can_load", made.can_load)
    monkeypatch.setattr(program, "CGROUP_ROOT", made.path("/sys/fs/cgroup"))
    monkeypatch.setattr(program, "object_path", lambda: made.path("/enforcer.bpf.o"))
    return made


def test_all_is_there(machine: Machine) -> None:
    found = check()
    assert [item.name for item in found if not item.ok] == []
    assert len(found) == len({item.name for item in found}) == 13
    require()


BREAKS: list[tuple[str, Callable[[Machine], object], str, str]] = [
    ("privileges", lambda m: m.write("/proc/self/status", "CapEff:\t0\n"), "lacks CAP_SYS_ADMIN", "root"),
    ("BTF", lambda m: m.path("/sys/kernel/btf/vmlinux").unlink(), "is not there", "CONFIG_DEBUG_INFO_BTF"),
    ("kfuncs", lambda m: m.functions.pop("bpf_put_file"), "lacks bpf_put_file", "6.12"),
    ("traced functions", lambda m: m.functions.pop("bdev_add"), "lacks bdev_add", "6.12"),
    ("hooks", lambda m: m.functions.pop("bpf_lsm_sb_remount"), "lacks sb_remount (for remounts)", "upgrade"),
    ("ftrace", lambda m: m.write("/proc/sys/kernel/ftrace_enabled", "0\n"), "switched off", "sysctl"),
    (LOADING, lambda m: setattr(m, "loads", False), "the kernel's word", "another kernel"),
    (
        "bpf in the LSM list",
        lambda m: m.write("/sys/kernel/security/lsm", "capability"),
        "capability",
        "capability,bpf",
    ),
    (
        "bpf in the LSM list",
        lambda m: m.path("/sys/kernel/security/lsm").unlink(),
        "not mounted",
        "mount -t securityfs",
    ),
    ("lockdown", lambda m: m.write("/sys/kernel/security/lockdown", "none [confidentiality]"), "confid", "lockdown"),
    ("cgroup2", lambda m: m.path("/sys/fs/cgroup/cgroup.controllers").unlink(), "not a cgroup2", "mount -t cgroup2"),
    (
        "cgroup2",
        lambda m: m.path("/sys/fs/cgroup/cgroup.controllers").rename(m.path("/sys/fs/cgroup/unified")),
        "not a cgroup2",
        "systemd.unified_cgroup_hierarchy=1",
    ),
    ("cgroup2", lambda m: m.write("/sys/fs/cgroup/cgroup.type", "domain"), "not the host's root", "bind the host's"),
    ("pid namespace", lambda m: m.enter("pid", 4026532201), "the host's processes", "on the host"),
    ("user namespace", lambda m: m.enter("user", 4026532201), "no rights", "on the host"),
    ("time namespace", lambda m: m.write("/proc/self/timens_offsets", "boottime -9 0\n"), "clock", "on the host"),
    ("fuse", lambda m: m.path("/dev/fuse").unlink(), "/dev/fuse is not there", "modprobe fuse"),
    ("bpffs", lambda m: m.write("/proc/self/mounts", ""), "not a bpf file system", "mount -t bpf"),
    ("compiled programs", lambda m: m.path("/enforcer.bpf.o").unlink(), "is missing", "install mount-enforcer again"),
]


@pytest.mark.parametrize(("name", "spoil", "sentence", "remedy"), BREAKS)
def test_what_is_missing(
    machine: Machine, name: str, spoil: Callable[[Machine], object], sentence: str, remedy: str
) -> None:
    spoil(machine)
    bad, *more = [item for item in check() if not item.ok]
    assert bad.name == name and [item.name for item in more] == (["hooks"] if name == "traced functions" else [])
    assert sentence in bad.sentence and remedy in bad.remedy and "\n" not in bad.sentence + bad.remedy
    expected = PermissionRefused if name == "privileges" else PrerequisiteMissing
    with pytest.raises(expected) as caught:
        require()
    assert caught.value.exit_code == (Exit.NO_PERMISSION if name == "privileges" else Exit.NOT_INSTALLED)
    assert str(caught.value) == f"cannot enforce: {bad.sentence}" and caught.value.hint == bad.remedy


@pytest.mark.parametrize("spoil", [spoil for name, spoil, *_ in BREAKS if name in ("kfuncs", "BTF", "privileges")])
def test_the_kernel_is_not_asked_to_load_what_it_cannot(machine: Machine, spoil: Callable[[Machine], object]) -> None:
    spoil(machine)
    assert LOADING not in [item.name for item in check()] and machine.asked == 0


def test_the_kernel_is_asked_although_something_can_be_mended(machine: Machine) -> None:
    machine.loads = False
    machine.path("/dev/fuse").unlink()
    machine.write("/proc/self/mounts", "")
    names = [item.name for item in check()]
    assert names.index("hooks") + 1 == names.index(LOADING)
    assert [item.name for item in check() if not item.ok] == [LOADING, "fuse", "bpffs"]


def test_this_machine_gets_an_answer() -> None:
    """Whatever it is: every item of it can be said to a person."""
    for item in check():
        assert item.sentence and (item.ok or item.remedy)


@pytest.mark.parametrize(
    ("active", "lacks", "said"), [("yama", "", "lsm=yama,bpf"), ("bpf", "bpf_put_file", "backports")]
)
def test_the_package_says_when_a_reboot_is_needed(
    machine: Machine, capsys: pytest.CaptureFixture[str], active: str, lacks: str, said: str
) -> None:
    machine.write("/etc/os-release", "ID=debian\nVERSION_CODENAME=bookworm\n")
    package.reboot_notice()
    assert not capsys.readouterr().err
    machine.write("/sys/kernel/security/lsm", active)
    machine.functions.pop(lacks, None)
    package.reboot_notice()
    notice = capsys.readouterr().err
    assert "needs a reboot" in notice and said in notice
    machine.path("/sys/kernel/security/lsm").unlink()  # as in a container
    package.reboot_notice()
    assert not capsys.readouterr().err
