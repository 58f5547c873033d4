# SPDX-License-Identifier: GPL-2.0-or-later
"""The plan of what to attach is complete with either generation of mount hooks, and names what a kernel lacks."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from enforcer.kernel import hooks

OLD = {"bpf_lsm_sb_mount": 5, "bpf_lsm_move_mount": 2}
NEW = {"bpf_lsm_mount_new": 5, "bpf_lsm_mount_move": 2, "bpf_lsm_mount_bind": 3, "bpf_lsm_mount_remount": 5}
MOUNT_PROGRAMS = {"gate_sb_mount", "check_move_mount", "gate_mount_new", "check_mount_move"}


def plan(place: Path, mount_hooks: dict[str, int], without: str = "") -> hooks.AttachPlan:
    """For a real BTF that has these mount hooks, with so many arguments, and all other functions."""
    others = {hook.function for hook in hooks.HOOKS} - {"", without, *OLD, *NEW}
    source = "".join(
        f"int {name}({', '.join(f'long a{n}' for n in range(count))}) {{ return 0; }}\n"
        for name, count in (dict.fromkeys(others, 1) | mount_hooks).items()
    )
    command = ["clang", "-g", "-target", "bpf", "-xc", "-c", "-", "-o", place / "btf.o"]
    subprocess.run(command, input=source, text=True, check=True)
    return hooks.plan(place / "btf.o")


@pytest.mark.parametrize(
    ("kernel", "attached"),
    [
        (OLD, {"gate_sb_mount", "check_move_mount"}),
        (NEW, {"gate_mount_new", "check_mount_move"}),
        (OLD | NEW, {"gate_sb_mount", "check_move_mount"}),
    ],
)
def test_each_duty_gets_exactly_one_program(tmp_path: Path, kernel: dict[str, int], attached: set[str]) -> None:
    found = plan(tmp_path, kernel)
    assert found.missing == () and len(found.attach) == len(hooks.DUTIES)
    assert {hook.program for hook in found.attach} & MOUNT_PROGRAMS == attached


def test_missing_hooks_are_named(tmp_path: Path) -> None:
    assert plan(tmp_path, {}).missing == (
        "sb_mount or mount_new (for mount(2))",
        "move_mount or mount_move (for move_mount(2))",
    )


def test_a_kernel_without_io_uring_needs_no_hook_for_it(tmp_path: Path) -> None:
    found = plan(tmp_path, OLD, without="bpf_lsm_uring_cmd")
    assert found.missing == () and len(found.attach) == len(hooks.DUTIES) - 1


def test_a_new_hook_with_other_arguments_is_not_used(tmp_path: Path) -> None:
    assert plan(tmp_path, NEW | {"bpf_lsm_mount_new": 4}).missing == ("sb_mount or mount_new (for mount(2))",)


def test_the_btf_of_the_kernel_is_searched_once() -> None:
    assert hooks.functions() is hooks.functions(hooks.BTF)
