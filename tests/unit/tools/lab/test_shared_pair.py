# SPDX-License-Identifier: GPL-2.0-or-later
"""What the cases in virtual machines find when they begin, and when the lab calls a device free."""

from __future__ import annotations

from pathlib import Path

import pytest

from tools.lab.cluster import given_back
from tools.test import suites
from tools.test.children import Terminal

# The real hooks, around a pair that only remembers which cases have used it.
CONFTEST = """
from tests.vm import conftest as real
from tests.vm.conftest import *

class Pair:
    def __init__(self, *_, **__): self.used = []
    def __enter__(self): return self
    def __exit__(self, *_): pass
    def anew(self): self.used = []
    def switch_off(self): self.used.append("off")
    def alarms(self): return {"node1": {}} if "alarm" in self.used else {}

real.Cluster = Pair
"""


def case(name: str, finds: list[str], mark: str = "") -> str:
    """A case that passes only if exactly those cases have used the pair before it."""
    marked = "".join(f"@pytest.mark.{each}\n" for each in mark.split())
    return f"{marked}def test_{name}(cluster):\n    assert cluster.used == {finds}\n    cluster.used.append('{name}')\n"


def run(place: Path, files: dict[str, str]) -> suites.Counts:
    (place / "conftest.py").write_text(CONFTEST)
    for name, text in files.items():
        (place / f"test_{name}.py").write_text(f"import pytest\n{text}")
    return suites.pytest(str(place))(Terminal(), [])


@pytest.mark.thorough
def test_only_cases_of_one_file_and_quick_ones_share_the_pair_and_those_in_their_order(tmp_path: Path) -> None:
    files = {
        "permitted": case("a", [], "quick"),
        "selftest": case("b", ["a"], "quick"),
        "refused": case("c", ["a", "b"], "quick") + case("d", ["a", "b", "c"]),
        "races": case("e", [], "quick"),
        "story": case("f", ["e"], "quick disruptive"),
        "any": case("g", [], "quick"),
        "other": case("h", [], "ci"),
    }
    assert run(tmp_path, files)[:3] == (8, (), ())


@pytest.mark.thorough
def test_the_pair_is_off_while_a_case_has_machines_of_its_own(tmp_path: Path) -> None:
    own = "def test_b(request):\n    assert request.getfixturevalue('cluster').used == ['a', 'off']\n"
    assert run(tmp_path, {"one": case("a", []) + own + case("c", [])})[:3] == (3, (), ())


@pytest.mark.thorough
def test_ci_runs_the_quick_cases_too(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("PYTEST_ADDOPTS", "-m ci")
    files = {"one": case("a", [], "quick") + case("b", ["never"]) + case("c", ["a"], "ci")}
    assert run(tmp_path, files)[:3] == (2, (), ())


@pytest.mark.thorough
def test_an_alarm_fails_its_file_unless_it_is_meant(tmp_path: Path) -> None:
    files = {"meant": case("alarm", [], "disruptive"), "quiet": case("a", []), "raised": case("alarm", [])}
    (failed,) = run(tmp_path, files).failed
    assert "test_raised::test_alarm: " in failed and "node1" in failed


@pytest.mark.thorough
def test_a_late_teardown_on_a_busy_machine_excuses_no_wrong_result(tmp_path: Path) -> None:
    late = """
from tools.lab import pace
pace.Case.starved = lambda _: True
@pytest.fixture
def late():
    yield
    raise pace.TooLate("not free")
"""
    found = run(tmp_path, {"late": f"{late}def test_a(late): pass", "wrong": f"{late}def test_b(late): assert 0"})
    assert [name.partition("::")[2] for name in found.starved] == ["test_a"]


@pytest.mark.parametrize(
    ("state", "resource", "boot_id", "free"),
    [
        ("free", "lun/p2", "ours", False),  # as a daemon shows it that has just adopted the lease
        ("free", "lun/p1", "ours", True),
        ("elsewhere", "lun/p2", "theirs", True),
        ("closing", "lun/p1", "ours", False),
    ],
)
def test_a_device_is_free_when_the_kernel_and_the_store_say_so(state, resource, boot_id, free) -> None:
    who = {
        "boot_id": "ours",
        "trouble": "",
        "devices": [{"name": "sda2", "state": state, "resources": ["lun/p2"]}],
        "leases": [{"resource": resource, "holder": {"boot_id": boot_id}}],
    }
    assert given_back(who, "/dev/sda2", ("free", "elsewhere")) is free
    assert not given_back({**who, "leases": [], "trouble": "no quorum"}, "/dev/sda2", ("free", "elsewhere"))


def test_no_device_is_free_while_the_daemon_does_not_answer() -> None:
    assert not given_back({}, "/dev/sda2", ("free",))
