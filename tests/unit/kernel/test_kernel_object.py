# SPDX-License-Identifier: GPL-2.0-or-later
"""The compiled object, read by a program that shares no code with libbpf."""

from __future__ import annotations

from pathlib import Path

import pytest
from elftools.elf.elffile import ELFFile

from enforcer.kernel import hooks, program
from tools.packaging import bpf

pytestmark = pytest.mark.thorough

TABLES = {
    "asks",
    "closes",
    "unwritten",
    "readers",
    "refused",
    "config",
    "deadline",
    "fstypes",
    "guard",
    "ledger",
    "params",
    "selves",
    "stats",
    "supers",
    "tasks",
    "uses",
}
MAPS = TABLES | {
    "blank_ask",
    "blank_params",
    "blank_task",
    "changes",
    "events",
    "locals",
    "local_names",
    "marked",
    "parts",
    "unlocked",
    "short_types",
    "writers",
}


@pytest.fixture(scope="module")
def elf(object_file: Path) -> ELFFile:
    return ELFFile.load_from_path(str(object_file))


def symbols(elf: ELFFile, section: str | int) -> set[str]:
    """Global symbols of a section, by name or by a special index."""
    wanted = section if isinstance(section, str) else None
    found = set()
    for symbol in elf.get_section_by_name(".symtab").iter_symbols():
        index = symbol["st_shndx"]
        place = elf.get_section(index).name if isinstance(index, int) else index
        if symbol["st_info"]["bind"] == "STB_GLOBAL" and place == (wanted or section):
            found.add(symbol.name)
    return found


def test_machine_and_license(elf: ELFFile) -> None:
    assert elf["e_machine"] == "EM_BPF" and elf["e_type"] == "ET_REL" and elf.little_endian
    assert elf.get_section_by_name("license").data() == b"GPL\0"


def test_each_program_is_at_the_hook_that_the_plan_takes_it_to_be_at(elf: ELFFile) -> None:
    sections = [s.name for s in elf.iter_sections() if s["sh_flags"] & 4 and s["sh_size"] and s.name != ".text"]
    before = {"lsm": hooks.LSM, "lsm.s": hooks.LSM, "fentry": "", "fexit": ""}
    found = {}
    for section in sections:
        kind, _, place = section.partition("/")
        assert kind in (*before, "cgroup", "syscall"), "only LSM programs may sleep"
        found |= dict.fromkeys(symbols(elf, section), before[kind] + place if kind in before else "")
    assert found == {hook.program: hook.function for hook in hooks.HOOKS} | dict.fromkeys(hooks.HOOKLESS_PROGRAMS, "")
    assert set(program.TRACING_PROGRAMS) <= set(found)


def test_maps(elf: ELFFile) -> None:
    assert symbols(elf, ".maps") == MAPS


def test_kernel_functions_are_those_that_are_checked_for(elf: ELFFile) -> None:
    assert symbols(elf, "SHN_UNDEF") == set(hooks.KFUNCS)


def test_types_are_kept_and_nothing_else(elf: ELFFile) -> None:
    names = {section.name for section in elf.iter_sections()}
    assert {".BTF", ".BTF.ext"} <= names
    assert not [name for name in names if name.startswith(".debug")]
    assert str(bpf.ROOT).encode() not in elf.get_section_by_name(".BTF").data()


def test_two_places_give_the_same_bytes(object_file: Path, tmp_path: Path) -> None:
    (tmp_path / "bpf").symlink_to(bpf.ROOT / "bpf")
    again = tmp_path / "enforcer.bpf.o"
    bpf.compile_object(again, tmp_path)
    assert again.read_bytes() == object_file.read_bytes()
