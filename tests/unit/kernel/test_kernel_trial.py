# SPDX-License-Identifier: GPL-2.0-or-later
"""What a kernel lacks is named. tests/vm/gate/test_other_kernels.py has the real loads."""

from __future__ import annotations

import random
import subprocess
from pathlib import Path

import pytest

from enforcer.kernel import program, protection, trial
from enforcer.kernel.libbpf import library
from enforcer.kernel.prerequisites import Prerequisite

LOADING = "LSM programs can be loaded"
FIELD = "failed to resolve CO-RE relocation <byte_off> [7] struct {} (0:0:0 @ offset 0)"


def verifier(line: str) -> str:
    return f"libbpf: prog 'p': -- BEGIN PROG LOAD LOG --\n0: r0\n{line}\nprocessed 9 insns\n-- END PROG LOAD LOG --\n"


LOGS = {
    verifier(FIELD.format("cred.cap_effective.val")): "it lacks the field cap_effective.val of struct cred",
    verifier(FIELD.format("cred___old.cap")): "it lacks the field cap of struct cred",
    verifier(FIELD.format("block_device.__bd_flags")): "it lacks the field __bd_flags of struct block_device",
    verifier("calling kernel function f is not allowed"): (
        "its verifier says of p: calling kernel function f is not allowed"
    ),
    "libbpf: extern (func ksym) 'f': not found in kernel or module BTFs\n": "it lacks the kfunc f",
    "libbpf: extern (func ksym) 'f': func_proto [1] incompatible with vmlinux [2]\n": "its kfunc f has other arguments",
    "libbpf: prog 'p': failed to find kernel BTF type ID of 'h': -ESRCH\n": "it lacks the hook or function h (for p)",
    "libbpf: prog 'p': failed to load: -1\n": "",
}


@pytest.mark.parametrize("log", LOGS, ids=list(LOGS.values()))
def test_the_reason_is_found_in_the_log(log: str) -> None:
    assert program.reason_in_load_log(f"libbpf: loading object\n{log}libbpf: failed to load object\n") == LOGS[log]


def test_pieces_of_logs_give_at_most_one_line() -> None:
    chance = random.Random(1)
    for _ in range(500):
        pieces = [log[chance.randrange(20) : chance.randrange(300)] for log in chance.choices(list(LOGS), k=3)]
        assert "\n" not in program.reason_in_load_log("".join(pieces))


def test_the_end_of_a_long_message_of_libbpf_is_kept() -> None:
    library().call("bpf_object__open_file", b"/" + b"x" * 100_000 + b"the-end", None)
    assert any("failed to open" in line and "the-end" in line for line in library().take_log().splitlines())


def test_the_debug_messages_of_libbpf_are_not_formatted(object_file: Path) -> None:
    lib = library()
    lib.take_log()
    lib.call("bpf_object__close", lib.call_pointer("bpf_object__open_file", bytes(object_file), None, what="open"))
    assert lib.take_log().count("\n") < 10


@pytest.mark.parametrize(
    ("missing", "said"),
    [
        (Prerequisite("privileges", False, "lacks CAP_BPF", privilege=True), "only root can load the programs"),
        (Prerequisite(LOADING, False, "this kernel refuses LSM programs"), "this kernel refuses LSM programs"),
    ],
)
def test_a_trial_that_cannot_be_made_does_not_pass_and_says_why(missing: Prerequisite, said: str) -> None:
    (row,) = trial.check([missing])
    assert (row.ok, row.sentence) == (False, f"not tried: {said}")
    assert trial.protection_gaps([row]) == []


def test_the_object_is_tried_before_the_boot_option_is_set(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "damaged.o").write_text("no object")
    monkeypatch.setattr(program, "object_path", lambda: tmp_path / "damaged.o")
    (row,) = trial.check([Prerequisite(LOADING, True, ""), Prerequisite("bpf in the LSM list", False, "")])
    assert not row.ok and "damaged.o holds no BTF" in row.sentence and row.remedy


def test_a_kernel_without_unique_mount_ids_leaves_a_gap(object_file: Path, tmp_path: Path) -> None:
    command = ["clang", "-g", "-target", "bpf", "-xc", "-c", "-", "-o", tmp_path / "btf.o"]
    subprocess.run(command, input="struct mount { int mnt, mnt_id; } one;", text=True, check=True)
    assert protection.describe_gap(object_file, tmp_path / "btf.o") == (
        "the upcall mount is not protected from umount: the kernel lacks the field mnt_id_unique of struct mount"
    )


def test_so_does_a_statx_that_does_not_report_them(object_file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(protection, "_STATX_MNT_ID_UNIQUE", 1 << 30)  # no kernel knows this bit
    assert protection.describe_gap(object_file, object_file).endswith("the kernel lacks STATX_MNT_ID_UNIQUE")
