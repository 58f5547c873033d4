# SPDX-License-Identifier: GPL-2.0-or-later
"""The cut of multipath maps and NVMe namespaces, and of what comes back under a cut."""

from __future__ import annotations

import re
import threading
import time
from pathlib import Path

import pytest
from lab_waiting import LONG_S
from test_revoker import Machine, machine, soon_over

from enforcer.node import removals, run_files
from enforcer.node.removals import Kind
from enforcer.revoker import cut, maps

__all__ = ["machine", "soon_over"]
UUID = "mpath-36001405"


def noted(machine: Machine) -> set[tuple[str, Kind, str]]:
    return {(each.name, each.kind, each.address) for each in removals.read_removals(machine.root / "run")}


def cut_now(machine: Machine, *names: str, budget_s: float = LONG_S) -> None:
    machine.promise(*names)
    machine.deadline(0, budget_s)
    machine.turns()


def test_a_map_gets_an_error_table_of_its_size_and_loses_its_paths(machine: Machine) -> None:
    machine.disk("sda")
    machine.kernel.map("dm-0", UUID)
    machine.kernel.map("dm-1", "mpath-other")
    cut_now(machine, "sda", "dm-0")
    assert machine.kernel.tables == {UUID: ("error", 2048), "mpath-other": ("multipath", 2048)}
    assert (machine.state("sda"), machine.beat().cut, machine.resets) == ("deleted", ("dm-0", "sda"), [])
    assert noted(machine) == {("sda", Kind.DISK, "2:0:0:0"), ("dm-0", Kind.TABLE, UUID)}


def test_a_slow_machine_notes_how_to_undo_before_it_deletes(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    def slowly(run_dir: Path, removal: removals.Removal) -> None:
        time.sleep(0.05)
        note(run_dir, removal)

    note = removals.record_removal
    monkeypatch.setattr(removals, "record_removal", slowly)
    monkeypatch.setattr(cut, "GRACE", 0)
    machine.disk("sda")
    machine.disk("sdb")
    cut_now(machine, "sda", "sdb")
    assert noted(machine) == {("sda", Kind.DISK, "2:0:0:0"), ("sdb", Kind.DISK, "2:0:0:1")}


def test_its_table_has_the_mark_that_the_gate_checks_for(machine: Machine) -> None:
    machine.kernel.map("dm-0", UUID)
    cut_now(machine, "dm-0")
    gate = (Path(__file__).parents[3] / "bpf/places.h").read_text()
    assert (
        machine.kernel.marks == [int(mark, 16) for mark in re.findall(r"#define CUT_MARK (\w+)", gate)] == [maps.MARK]
    )


def test_a_map_that_gets_another_table_is_cut_again(machine: Machine) -> None:
    machine.kernel.map("dm-0", UUID)
    cut_now(machine, "dm-0")
    machine.kernel.map("dm-0", UUID)
    machine.turns(2)
    assert (machine.kernel.tables[UUID][0], machine.resets) == ("error", [])


def test_a_namespace_loses_all_its_controllers(machine: Machine) -> None:
    machine.kernel.namespace("nvme0n1", "nvme0", "nvme1", ctrl_loss_tmo="off", fast_io_fail_tmo="off")
    cut_now(machine, "nvme0n1")
    assert (machine.kernel.controllers(), machine.beat().cut, machine.resets) == ([], ("nvme0n1",), [])
    options = "traddr={},nqn=nqn.a,transport=tcp,ctrl_loss_tmo=-1"
    assert noted(machine) == {("nvme0n1", Kind.CONTROLLER, options.format(each)) for each in ("nvme0", "nvme1")}


@pytest.mark.parametrize("key", ["dhchap_secret", "tls_key"])
def test_a_controller_with_a_key_is_never_connected_without_it(machine: Machine, key: str) -> None:
    machine.kernel.namespace("nvme0n1", "nvme0", **{key: "DHHC-1:00:secret"})
    cut_now(machine, "nvme0n1")
    assert noted(machine) == {("nvme0n1", Kind.CONTROLLER, "")}


def test_a_namespace_on_pcie_is_reported_as_uncuttable(machine: Machine) -> None:
    machine.kernel.namespace("nvme0n1", "nvme0", transport="pcie")
    machine.promise("nvme0n1")
    machine.deadline(LONG_S)
    machine.turns()
    assert "nvme0 cannot be deleted" in machine.beat().unable


@pytest.mark.parametrize(("name", "stuck"), [("dm-0", UUID), ("nvme0n1", "nvme1")])
def test_a_write_that_stays_on_a_path_resets_the_machine(
    machine: Machine, soon_over: None, name: str, stuck: str
) -> None:
    """No count shows it, and the namespace itself is gone already."""
    machine.kernel.map("dm-0", UUID)
    machine.kernel.namespace("nvme0n1", "nvme0", "nvme1")
    machine.kernel.stuck.add(stuck)
    cut_now(machine, name, budget_s=0.3)
    assert len(machine.resets) == 1 and name in machine.resets[0]


def test_what_comes_back_under_a_cut_gets_the_whole_budget(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    machine.kernel.namespace("nvme0n1", "nvme0")
    cut_now(machine, "nvme0n1")
    machine.ahead_ns += int(2 * LONG_S * 1e9)
    monkeypatch.setattr(cut, "LATE_NS", 1)
    machine.kernel.namespace("nvme0n1", "nvme0")
    machine.kernel.stuck.add("nvme0")
    threading.Timer(0.2, machine.kernel.ended.set).start()
    machine.turns()
    assert (machine.kernel.controllers(), machine.resets) == ([], [])


def test_another_lun_that_gets_the_name_is_left_alone_until_it_is_promised(machine: Machine) -> None:
    machine.disk("sda")
    machine.kernel.map("dm-0", UUID)
    machine.kernel.namespace("nvme0n1", "nvme0")
    cut_now(machine, "sda", "dm-0", "nvme0n1")
    machine.kernel.disk("sda", wwid="naa.other")
    machine.kernel.map("dm-0", "mpath-other")
    machine.kernel.namespace("nvme0n1", "nvme0", wwid="uuid.other")
    machine.turns(2)
    assert (machine.state("sda"), machine.kernel.controllers()) == ("running", ["nvme0"])
    assert machine.kernel.tables["mpath-other"][0] == "multipath"
    run_files.write_promises(machine.root / "run", (run_files.Promise("8:0", "sda", ("other",), ("sda",)),))
    machine.turns(2)
    assert (machine.state("sda"), machine.resets) == ("deleted", [])


def test_a_disk_that_is_back_under_a_live_session_has_to_be_cut_again(machine: Machine) -> None:
    machine.disk("sda")
    cut_now(machine, "sda")
    machine.deadline(LONG_S)
    machine.disk("sda")
    machine.turns()
    assert machine.beat().cut == () and not machine.revoker.may_exit(keeper_runs=False)
