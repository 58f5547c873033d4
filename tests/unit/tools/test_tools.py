# SPDX-License-Identifier: GPL-2.0-or-later
"""What stands around the package: the runner of the suites, make run's choice, the Makefile, the units."""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest
from lab_waiting import LONG_S

from enforcer import settings
from enforcer.kernel.prerequisites import Prerequisite
from enforcer.policy import parse
from tools.bench import __main__ as bench
from tools.bench import figures
from tools.lab import debian_programs, kernels, story
from tools.lab.debian import RELEASES
from tools.lab.machines.vm import CommandFailed, LostVM
from tools.lab.story import NotAsTold
from tools.run import __main__ as run
from tools.scaling.curve import Curve
from tools.test import __main__ as runner
from tools.test import areas, children, schedule, suites, summary, tiers
from tools.test.suites import Counts, counted, in_shares

pytestmark = pytest.mark.thorough

ROOT = Path(__file__).resolve().parents[3]
OK = Prerequisite("BTF", True, "there")


def test_suites_are_chosen_by_name() -> None:
    assert tiers.chosen([]) == list(tiers.TIERS["all"])
    assert tiers.chosen(["lint", "quick"]) == list(tiers.TIERS["quick"])
    assert tiers.chosen(["vm", "unit", "vm-6.18"]) == ["vm-6.12", "vm-6.18", "vm-newest", "unit"]
    with pytest.raises(ValueError, match="no suite 'vn'"):
        tiers.chosen(["vn"])


def test_before_a_release_every_case_on_pacemaker_runs_with_each_debian() -> None:
    """The suite "cluster" has those of this machine's own."""
    here = debian_programs.this_machine()
    for release in RELEASES:
        assert (f"cluster-{release}" in tiers.TIERS["soak"]) is (release != here)
    assert "cluster" in tiers.TIERS["soak"]
    assert "ci-cluster" in tiers.TIERS["all"]


def test_a_report_is_counted() -> None:
    report = b"""<testsuites><testsuite tests="5" failures="1" errors="1" skipped="1">
      <testcase classname="tests.test_a" name="one"/>
      <testcase classname="tests.test_a" name="two"/>
      <testcase classname="tests.test_a" name="three"><failure message="assert 1 == 2&#10;  +  where"/></testcase>
      <testcase classname="tests.test_b" name="four"><properties><property name="starved" value=""/></properties>
        <error message="no lab"/></testcase>
      <testcase classname="tests.test_b" name="five"><skipped message="no root"/></testcase>
    </testsuite></testsuites>"""
    failed = ("tests.test_a::three: assert 1 == 2 + where", "tests.test_b::four: no lab")
    assert counted(report) == Counts(2, failed, ("tests.test_b::five: no root",), ("tests.test_b::four",))


@pytest.mark.parametrize(
    ("body", "passed", "failed", "skipped"),
    [
        (
            "import pytest\ndef test_a(): pass\ndef test_b(): assert 0, 'torn'\ndef test_c(): pytest.skip()\n",
            1,
            r"test_made::test_b: AssertionError: torn.*",
            1,
        ),
        ("", 0, "pytest .* ended with exit code 5", 0),  # nothing was tested
        ("import nothing_of_this_name\n", 0, "::test_made: collection failure", 0),
        ("import os\nos._exit(7)\n", 0, "pytest ended with exit code 7, and without a report", 0),
    ],
)
def test_a_suite_of_pytest(tmp_path: Path, body: str, passed: int, failed: str, skipped: int) -> None:
    (tmp_path / "test_made.py").write_text(body)
    suite = suites.pytest("-q", "-p", "no:cacheprovider", f"--rootdir={tmp_path}", "-c", "/dev/null", str(tmp_path))
    good, (wrong,), left, *_ = suite(children.Terminal(), [])
    assert (good, len(left)) == (passed, skipped)
    assert re.fullmatch(failed, wrong)


GOOD = "def test_it(): pass\n"


@pytest.mark.parametrize(
    ("bodies", "passed", "failed"),
    [
        ([GOOD] * 5, 5, ""),  # each file runs once
        ([GOOD], 1, ""),
        ([GOOD, ""], 1, ""),
        ([GOOD, "def test_it(): assert 0\n", GOOD], 2, "test_1::test_it: assert 0"),
        ([GOOD, "import os\nos._exit(0)\n"], 1, ".* without a report"),
        ([GOOD, "import os\nos._exit(5)\n"], 1, ".* without a report"),
        (["", ""], 0, "(.* ended with exit code 5\n?)+"),
        ([], 0, ".* ended with exit code 5"),
    ],
)
def test_shares_of_a_suite_count_as_one(tmp_path: Path, bodies: list[str], passed: int, failed: str) -> None:
    for number, body in enumerate(bodies):
        (tmp_path / f"test_{number}.py").write_text(body)
    suite = in_shares([tmp_path], 2, "-p", "no:cacheprovider", f"--rootdir={tmp_path}", "-c", "/dev/null")
    found = suite(children.Terminal(), [])
    assert found.passed == passed and re.fullmatch(failed, "\n".join(found.failed))


def test_ctrl_c_ends_a_share_whose_code_under_test_catches_it(tmp_path: Path) -> None:
    (tmp_path / "test_it.py").write_text(
        "import contextlib, pathlib, time\n"
        "def test_catches():\n"
        "    with contextlib.suppress(KeyboardInterrupt):\n"
        "        pathlib.Path(__file__).with_name('begun').touch()\n"
        "        time.sleep(600)\n"
        "def test_next(): time.sleep(600)\n"
    )
    terminal = children.Terminal()
    suite = in_shares([tmp_path], 2, "-p", "no:cacheprovider", f"--rootdir={tmp_path}", "-c", "/dev/null")
    with ThreadPoolExecutor() as pool:
        running = pool.submit(suite, terminal, [])
        while not (tmp_path / "begun").exists():
            assert not running.done()
        terminal.children.interrupt()
    # It was not killed. Ctrl-C is repeated, so on a busy machine one more may come while pytest is ending.
    assert running.result().failed in [(f"pytest {tmp_path} ended with exit code {code}",) for code in (2, -2)]


def test_ci_and_soak_run_no_short_form_of_a_suite() -> None:
    assert set(tiers.QUICK) < set(tiers.TIERS["quick"])
    for tier, unit in (("all", {"quick-unit", "thorough-unit"}), ("soak", {"unit"})):
        assert {*unit, "stores"} <= set(tiers.TIERS[tier])
        assert (set(tiers.QUICK) - unit).isdisjoint(tiers.TIERS[tier])


def test_a_model_that_finds_something_fails_its_suite(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tiers, "pytest", lambda *_: lambda *_: Counts(7, ()))
    for code, outcome in ((0, Counts(8, ())), (1, Counts(7, ("python -m tools.model",)))):
        monkeypatch.setattr(children.Terminal, "run", lambda _self, _arguments, code=code: code)
        assert tiers.model(children.Terminal(), []) == outcome


def test_what_failed_is_reported_at_the_end_and_the_last_line_is_the_whole_outcome(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(
        tiers,
        "SUITES",
        {"lint": lambda *_: Counts(1, ()), "unit": lambda *_: Counts(41, ("a: no", "b: x"), ("c: later",))},
    )
    assert runner.main(["lint", "unit"]) == 1
    *_, first, second, _, last = capsys.readouterr().out.splitlines()
    assert (first.split(), second.split(), last) == (
        ["unit", "a:", "no"],
        ["unit", "b:", "x"],
        "42 passed, 2 failed",
    )
    assert runner.main(["lint"]) == 0
    *_, lint, wall, _, last = capsys.readouterr().out.splitlines()
    assert (lint.split()[:2], wall.split()[:2]) == (["lint", "1"], ["wall", "time"])
    assert last == "1 passed, 0 failed"


def test_what_came_late_while_its_nodes_had_no_cpu_runs_once_more_alone(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The second result counts for that file, good or bad. Who is skipped then has not passed."""
    wrong = ("vm.test_a::w: late", "vm.test_a::x: late", "vm.test_a::y: let through", "vm.test_c::z: late")
    first = Counts(7, wrong, ("vm.test_c::after: not judged",), ("vm.test_a::w", "vm.test_a::x", "vm.test_c::z"))
    second, asked = Counts(5, ("vm.test_c::z: late again",), ("vm.test_a::x: too busy",)), list[list[str]]()

    def suite(_terminal: object, more: list[str]) -> Counts:
        asked.append(more)
        return second if more else first

    monkeypatch.setattr(tiers, "SUITES", {"labs": suite})
    monkeypatch.setattr(tiers, "SIDE_BY_SIDE", {"labs": suite})
    assert runner.main(["labs"]) == 1
    assert asked == [[], ["-n", "0", "-k", "test_a.py or test_c.py"]]
    said = capsys.readouterr().out
    assert "labs: ran twice, for want of a CPU: test_a, test_c" in said and "too busy" in said
    assert "let through" in said and "late again" in said and said.endswith("\n9 passed, 2 failed\n")
    assert "not judged" not in said


def test_where_much_has_failed_nothing_runs_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    names = tuple(f"vm.test_{n}::x" for n in range(schedule.SECOND_LOOKS + 1))
    runs = list[object]()

    def suite(_terminal: object, more: list[str]) -> Counts:
        runs.append(more)
        return Counts(0, tuple(f"{name}: no" for name in names), (), names)

    monkeypatch.setattr(tiers, "SUITES", {"labs": suite})
    assert runner.main(["labs"]) == 1 and len(runs) == 1


def test_many_failures_are_reported_in_few_words_each() -> None:
    """The first one is what matters: it must be in the end of the log that somebody is shown."""
    said = summary.told([f"vm-6.12     tests.vm.test_{n}::test_of_it: {'word ' * 100}" for n in range(50)])
    assert len(said) < 1.1 * summary.AT_THE_END and all(f"test_{n}::test_of_it: word" in said for n in range(50))
    said = summary.told([f"vm-6.12     tests.vm.test_{n}::test_of_it: no" for n in range(900)])
    assert len(said) < 1.1 * summary.AT_THE_END and "test_0::" in said and "\nand 8" in said
    assert "word " * 40 in summary.told([f"labs        tests.vm.test_89_cut::test_it: {'word ' * 100}"])


def test_each_user_has_caches_of_his_own(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with children.own_caches(tmp_path) as place:
        assert place == tmp_path / f".cache-{os.geteuid()}"
    monkeypatch.setattr(os, "access", lambda *_: False)  # root may write anywhere
    with children.own_caches(tmp_path) as place:
        (place / "mypy").mkdir()
        assert place.parent == Path(tempfile.gettempdir())
    assert not place.exists()


def test_every_tool_keeps_its_cache_where_it_is_configured(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    place, project = tmp_path / "caches of one", tmp_path / "project"
    project.mkdir()
    (project / "test_made.py").write_text(
        "from hypothesis import given, strategies as st\n@given(st.integers())\ndef test_a(n): assert n < 1000\n"
    )
    monkeypatch.chdir(project)
    monkeypatch.delenv("CI", raising=False)  # hypothesis keeps nothing there
    for tool in (["ruff", "check"], ["mypy", "-c", "1"], ["pytest", "-q", "-c", "/dev/null", "--rootdir=."]):
        subprocess.run([sys.executable, "-m", *tool], env=os.environ | children.caches(place), capture_output=True)
    assert sorted(path.name for path in place.iterdir()) == ["hypothesis", "mypy", "pytest", "ruff"]
    left = {path.name for path in project.iterdir()} - {"__pycache__"}
    assert left == {"test_made.py"}


def test_ctrl_c_ends_what_runs_and_starts_nothing_more(tmp_path: Path) -> None:
    """Each child is told once, has time to clean up, and nothing of it is left."""
    (tmp_path / "child.py").write_text(
        "import os, sys, time\n"
        "try:\n"
        "    with open(sys.argv[1], 'w') as file:\n        file.write(str(os.getpid()))\n"
        "    time.sleep(60)\n"  # Python passes over a signal that comes while a file closes itself
        "except KeyboardInterrupt:\n    open(sys.argv[1] + '.told', 'w')\n"
    )
    code = (
        "import pathlib\n"
        "from tools.test import __main__ as test, suites, tiers\n"
        f"place = {str(tmp_path)!r}\n"
        "def suite(name):\n"
        "    def begun(terminal, _):\n"
        "        pathlib.Path(place, name + '.begun').touch()\n"
        "        return suites.Counts(terminal.run([place + '/child.py', place + '/' + name]), ())\n"
        "    return begun\n"
        "tiers.SUITES = tiers.SIDE_BY_SIDE = {name: suite(name) for name in 'abc'}\n"
        "tiers.TIERS['all'] = ('a', 'b', 'c')\n"
        "raise SystemExit(test.main([]))"
    )
    parent = subprocess.Popen([sys.executable, "-c", code], cwd=ROOT, stderr=subprocess.PIPE, text=True)
    while not all((tmp_path / name).exists() and (tmp_path / name).read_text() for name in "ab"):
        assert parent.poll() is None
    parent.send_signal(2)
    assert parent.wait(LONG_S) == 130 and parent.stderr
    assert parent.stderr.read().splitlines()[-1] == "interrupted; not finished: a, b, c"
    for name in "ab":
        assert (tmp_path / f"{name}.told").exists() and not Path(f"/proc/{(tmp_path / name).read_text()}").exists()
    assert (tmp_path / "a.begun").exists() and not (tmp_path / "c.begun").exists()


@pytest.mark.parametrize("trouble", [None, NotAsTold("let through"), LostVM("gone"), CommandFailed("returned 32")])
def test_the_story_has_succeeded_only_if_every_step_was_as_scripted(
    trouble: Exception | None, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    lab = SimpleNamespace(kernel=SimpleNamespace(version="6.12.1"), workdir=tmp_path)
    stage = SimpleNamespace(lab=lab, nodes=(None, None), disk=None)
    shown: list[object] = []

    def tell(_self: story.Story) -> None:
        if trouble is not None:
            raise trouble

    monkeypatch.setattr(story, "Cluster", lambda *_, **__: contextlib.nullcontext(stage))
    monkeypatch.setattr(story.Story, "tell", tell)
    monkeypatch.setattr(story, "show_audit", lambda *given: shown.append(given))
    assert story.main() == (trouble is not None)
    told = capsys.readouterr()
    assert (len(shown), "every step was as told" in told.out) == ((0, False) if trouble else (1, True))
    assert str(trouble or "") in told.err


@pytest.mark.parametrize(
    ("error", "timed_out", "excused"),
    [
        ("/dev/sda1: Device or resource busy", False, True),
        ("Can't open /dev/sdc exclusively.  Mounted filesystem?", False, True),
        ("", True, True),
        ("mount: /run/m: Structure needs cleaning.", False, False),
        ("busy: in use on two nodes", False, False),
    ],
)
def test_a_busy_machine_excuses_refusals_and_lateness_but_no_damage(error: str, timed_out: bool, excused: bool) -> None:
    outcome = SimpleNamespace(ok=False, rc=32, out="", err=error, timed_out=timed_out)
    node = SimpleNamespace(name="node1", run=lambda *_: outcome)
    cluster = SimpleNamespace(nodes=(node, node), records=lambda _: [{"reason": error}])
    with pytest.raises(NotAsTold) as trouble:
        story.Story(cluster, print).works(node, "mount")
    assert isinstance(trouble.value, story.RefusedOrLate) is excused


def test_side_by_side_each_line_names_its_suite(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    def suite(name: str) -> suites.Suite:
        return lambda terminal, _: Counts(int(terminal.run(["-c", f"print('I am {name}')"]) == 0), ())

    both = {name: suite(name) for name in ("one", "two")}
    monkeypatch.setattr(tiers, "SUITES", both)
    monkeypatch.setattr(tiers, "SIDE_BY_SIDE", both)
    assert runner.main(["one", "two"]) == 0
    said = capfd.readouterr().out.splitlines()
    assert {"one          | I am one", "two          | I am two"} <= set(said) and said[-1] == "2 passed, 0 failed"
    assert runner.main(["two"]) == 0
    assert "I am two" in capfd.readouterr().out.splitlines()  # alone it has the terminal for itself


@pytest.mark.parametrize(
    ("found", "name"),
    [
        ([OK], None),
        ([OK, Prerequisite("fuse", False, "x"), Prerequisite(run.LOADING, False, "refused")], run.LOADING),
        ([Prerequisite("privileges", False, "x", privilege=True), Prerequisite("fuse", False, "x")], "fuse"),
        ([Prerequisite("privileges", False, "x", privilege=True)], "privileges"),
    ],
)
def test_the_reason_is_the_kernels_own(found: list[Prerequisite], name: str | None) -> None:
    reason = run.obstacle(found)
    assert (reason.name if reason else None) == name


def test_asking_how_it_works_starts_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", ["run", "--help"])
    monkeypatch.setattr(os, "geteuid", lambda: pytest.fail("it went on"))
    with pytest.raises(SystemExit, match="0"):
        run.main()


def test_watching_writes_nowhere_but_in_its_own_place(tmp_path: Path) -> None:
    file = tmp_path / "enforcer.toml"
    file.write_text(run.settings_text(tmp_path))
    chosen = settings.load(file)
    assert {chosen.paths.state_dir, chosen.paths.run_dir, chosen.paths.log_dir} == {
        str(tmp_path / name) for name in ("state", "run", "log")
    }
    assert chosen.store.kind is settings.StoreKind.SQLITE and chosen.store.path.startswith(str(tmp_path))
    assert {"--audit-only", "--no-pin"} <= set(run.command(file))
    assert parse.load([str(run.POLICY)], generation=1).rules


def test_make_help_names_every_target() -> None:
    said = subprocess.run(["make", "-s", "help"], cwd=ROOT, capture_output=True, text=True, check=True).stdout
    named = set(re.findall(r"make (\w+)", said))
    assert {
        "run",
        "test",
        "soak",
        "site",
        "dist",
        "lint",
        "image",
        "unit",
        "vm",
        "model",
        "simulate",
        "mutants",
        "chaos",
        "bench",
        "build",
        "deb",
        "rpm",
        "install",
        "clean",
        "help",
    } == named


def make_as_nobody(*words: str) -> subprocess.CompletedProcess[str]:
    who = {"user": 65534, "group": 65534, "extra_groups": []} if os.geteuid() == 0 else {}
    return subprocess.run(["make", "-s", *words], cwd=ROOT, capture_output=True, text=True, **who)


@pytest.mark.parametrize("series", ["9.99", "6.1", "6.12 6.18", "vm"])
def test_a_kernel_series_that_there_is_not_ends_before_anything_starts(series: str) -> None:
    done = make_as_nobody("vm", f"KERNEL={series}")
    assert done.returncode == 2 and done.stdout == "" and "Error 2" in done.stderr
    said = f"make vm: no kernel series '{series}': KERNEL= is one of {' '.join(kernels.SERIES)}, "
    assert done.stderr.startswith(said)


@pytest.mark.parametrize(("given", "wrong"), [("gates", "gates"), ("gate dsks", "dsks"), ("__pycache__",) * 2])
def test_a_wrong_area_ends_before_anything_starts_and_the_areas_are_listed(given: str, wrong: str) -> None:
    done = make_as_nobody("vm", f"AREA={given}")
    assert done.returncode == 2 and done.stdout == "" and "Error 2" in done.stderr
    assert done.stderr.startswith(f"make vm: no area '{wrong}': AREA= is one or more of {' '.join(areas.names())}\n")


@pytest.mark.parametrize(
    ("words", "chosen"),
    [
        ([], ["vm-6.12", "vm-6.18", "vm-newest"]),
        (["KERNEL=6.18"], ["vm-6.18"]),
        (["AREA=gate"], ["vm-6.12-gate"]),
        (["AREA=gate disks", "KERNEL=newest"], ["vm-newest-gate", "vm-newest-disks"]),
    ],
)
def test_make_vm_runs_the_areas_and_the_kernel_that_it_is_given(words: list[str], chosen: list[str]) -> None:
    said = make_as_nobody("--dry-run", "vm", *words).stdout
    assert tiers.chosen(said.rpartition("-m tools.test")[2].split()) == chosen


@pytest.mark.parametrize(
    "words", [["run"], ["test"], ["bench"], ["vm"], *(["vm", f"KERNEL={series}"] for series in kernels.SERIES)]
)
def test_not_root(words: list[str]) -> None:
    target, done = words[0], make_as_nobody(*words)
    assert done.returncode != 0 and done.stdout == ""
    assert done.stderr.splitlines()[0].startswith(f"make {target}: run it as root")
    assert "Error 4" in done.stderr


UNITS = ("enforcerd.service", "enforcer-keeper.service", "enforcer-revoker.service", "enforcer-drain.service")


def test_what_unmounts_at_shutdown_is_stopped_before_what_it_needs() -> None:
    """Stopped in the reverse of the order in which they are started: systemd.unit(5), After=."""
    text = (ROOT / "tools/shipped/systemd/enforcer-drain.service").read_text()
    after = {name for line in text.splitlines() if line.startswith("After=") for name in line[6:].split()}
    assert {"enforcerd.service", "enforcer-keeper.service", "network.target"} <= after
    assert {"Conflicts=shutdown.target", "RemainAfterExit=yes", "RefuseManualStop=yes"} <= set(text.splitlines())
    wait_s = int(text.partition(" drain --wait ")[2].split()[0])
    assert wait_s < int(text.partition("TimeoutStopSec=")[2].split()[0])


def test_the_unit_gives_the_directories_that_the_settings_name() -> None:
    text = (ROOT / "tools/shipped/systemd/enforcerd.service").read_text()
    paths = settings.Settings().paths
    assert f"RuntimeDirectory={Path(paths.run_dir).name}\n" in text and paths.run_dir.startswith("/run/")
    assert f"StateDirectory={Path(paths.state_dir).name}\n" in text and paths.state_dir.startswith("/var/lib/")
    tmpfiles = (ROOT / "tools/shipped/systemd/tmpfiles.conf").read_text()
    assert all(f"d {path} " in tmpfiles for path in (paths.run_dir, paths.state_dir, paths.log_dir))


def test_what_make_install_writes_first_changes_nothing(tmp_path: Path) -> None:
    file = tmp_path / "enforcer.toml"
    file.write_text(settings.listing())
    assert settings.parse(file.read_text()).as_dict() == settings.parse("").as_dict()


def test_bench_is_honest_about_its_numbers() -> None:
    for result in bench.measure(seconds=0.02):
        assert result.per_second > 0 and result.count >= 1 and result.what


def test_quantiles_are_values_that_were_seen() -> None:
    values = [float(n) for n in range(300, 0, -1)]
    assert figures.p99(values) == 297.0
    assert figures.p99([7.0]) == 7.0 and figures.p99([1.0, 9.0]) == 9.0
    assert figures.interval([float(value) for value in range(100)]) == (39.0, 60.0) and figures.interval([1.0]) == (
        1.0,
        1.0,
    )


def test_a_figure_stands_beside_its_counterpart() -> None:
    figure = figures.Figure("time to refuse", 0.05, "s", "ext4 MMP's refusal", 11.0, "one each")
    (row,) = figures.as_json([figure])
    assert row["ratio"] == pytest.approx(0.05 / 11) and row["source"] == "one each"
    assert figures.calls("1200 0\n900 16\n") == [figures.Call(1200, 0), figures.Call(900, 16)]
    assert "ext4 MMP's refusal" in {
        str(cell) for column in figures.table([figure], "").columns for cell in column.cells
    }


def test_a_curve_says_what_its_worst_tenfold_step_costs() -> None:
    points = ((100, 1.0), (300, 2.0), (1000, 10.0), (3000, 60.0))
    assert Curve("work", "LUNs", points).tenfold == pytest.approx(30)
    assert Curve("work", "LUNs", ((10, 1.0), (1000, 10_000.0))).tenfold == pytest.approx(100)
