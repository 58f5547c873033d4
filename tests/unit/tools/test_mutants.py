# SPDX-License-Identifier: GPL-2.0-or-later
"""What counts as a kill, and which mutants do not fit a checkout any more."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from tools.mutants import __main__ as mutants
from tools.mutants.__main__ import MUTANTS, Failure, Fate, failures, judged, judged_by_lint
from tools.mutants.fit import MutantError, broken, misfits
from tools.mutants.row import Mutant, Suite
from tools.test.tiers import LINT

TEST = "tests/vm/test_10.py::test_it"
ONE = Mutant("one", "It is so.", "enforcer/x.py", "a = 1\n", "a = 2\n", TEST)
ASSERTION = "AssertionError: {'state': 'free'}\nassert 'free' == 'live'"


@pytest.fixture
def checkout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A checkout that the mutant ONE fits, as the only one of the table."""
    for name, text in (("enforcer/x.py", "a = 1\n"), ("tests/vm/test_10.py", "def test_it(): ...\n")):
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(text)
    monkeypatch.setattr(mutants, "ROOT", tmp_path)
    monkeypatch.setattr(mutants, "MUTANTS", (ONE,))
    return tmp_path


def report(tag: str, message: str) -> bytes:
    case = f'<testcase classname="tests.vm.test_10" name="test_it[dd]"><{tag} message="{message}"/></testcase>'
    return f'<testsuites><testsuite><testcase classname="a" name="b"/>{case}</testsuite></testsuites>'.encode()


def test_the_old_text_is_replaced() -> None:
    assert broken(ONE, "b = 1\na = 1\n") == "b = 1\na = 2\n"


@pytest.mark.parametrize("text", ["a = 3\n", "a = 1\na = 1\n"])
def test_a_text_that_is_not_there_once_makes_it_stale(text: str) -> None:
    with pytest.raises(MutantError, match=r"one is stale: enforcer/x\.py holds the old text [02] times"):
        broken(ONE, text)


@pytest.mark.parametrize(
    ("tag", "message", "fate"),
    [
        ("failure", ASSERTION, Fate.KILLED),
        ("failure", "tools.lab.story.NotAsTold: node2: dd was let through", Fate.KILLED),
        ("failure", "tools.lab.machines.vm.LostVM: node2 is silent", Fate.NOT_JUDGED),
        ("failure", "Failed: Timeout &gt;240.0s", Fate.NOT_JUDGED),
        ("failure", "", Fate.NOT_JUDGED),
        ("error", ASSERTION, Fate.NOT_JUDGED),
    ],
)
def test_only_an_assertion_of_a_test_kills(tag: str, message: str, fate: Fate) -> None:
    found = failures(report(tag, message))
    assert [f.test for f in found] == ["tests/vm/test_10.py::test_it[dd]"]
    assert judged(ONE, 1, found)[0] is fate


@pytest.mark.parametrize("name", ["test_it_too", "test_other[dd]"])
def test_another_test_does_not_kill(name: str) -> None:
    assert judged(ONE, 1, [Failure(f"tests/vm/test_10.py::{name}", False, ASSERTION)])[0] is Fate.NOT_JUDGED


def test_what_passes_has_survived_and_what_ran_nothing_is_not_judged() -> None:
    assert judged(ONE, 0, [])[0] is Fate.SURVIVED
    assert judged(ONE, 5, [])[0] is Fate.NOT_JUDGED


@pytest.mark.usefixtures("checkout")
def test_one_that_is_not_killed_fails_the_run(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for fate, code in ((Fate.KILLED, 0), (Fate.SURVIVED, 1), (Fate.NOT_JUDGED, 1)):
        monkeypatch.setattr(
            mutants, "watch", lambda m, _, control, fate=fate: mutants.Outcome("one", m.suite, fate, "")
        )
        assert mutants.main(["one"]) == code
        assert capsys.readouterr().out.splitlines()[-1] == ("1 killed, 0 not" if not code else "0 killed, 1 not")


@pytest.mark.parametrize(
    ("failed", "fate"),
    [
        ("ruff check", Fate.KILLED),
        ("ruff check, mutants apply", Fate.KILLED),
        ("mutants apply", Fate.SURVIVED),
        ("ruff check, mutants apply, mypy --strict", Fate.NOT_JUDGED),
        ("", Fate.NOT_JUDGED),
    ],
)
def test_a_mutant_of_lint_is_not_judged_by_its_own_staleness(failed: str, fate: Fate) -> None:
    mutant = Mutant("one", "It is so.", "enforcer/x.py", "a = 1\n", "a = 2\n", "ruff check")
    assert judged_by_lint(mutant, 1, f"  failed: {failed}\n")[0] is fate


@pytest.mark.usefixtures("checkout")
def test_the_check_of_lint_runs_no_mutant_and_is_silent_if_all_apply(monkeypatch: pytest.MonkeyPatch, capsys) -> None:
    monkeypatch.setattr(mutants, "watch", pytest.fail)
    _, module, *options = LINT["mutants apply"]
    assert module == mutants.__package__ and mutants.main(options) == 0
    assert capsys.readouterr() == ("", "")


def test_names_are_their_own() -> None:
    assert len({m.name for m in MUTANTS}) == len(MUTANTS)
    assert not {m.name for m in MUTANTS} & set(Suite)


@pytest.mark.parametrize(
    ("file", "text", "said"),
    [
        ("enforcer/x.py", "b = 1\n", "one is stale: enforcer/x.py holds the old text 0 times"),
        ("enforcer/x.py", None, "one is stale: there is no enforcer/x.py"),
        ("tests/vm/test_10.py", "def test_that(): ...\n", f"one is stale: there is no test {TEST}"),
        ("tests/vm/test_10.py", None, f"one is stale: there is no test {TEST}"),
    ],
)
@pytest.mark.parametrize("words", [["one"], ["--list"], ["--check"]])
def test_a_stale_one_is_reported_before_anything_runs(
    checkout: Path, capsys: pytest.CaptureFixture[str], words: list[str], file: str, text: str | None, said: str
) -> None:
    assert misfits([ONE], checkout) == []
    (checkout / file).unlink()
    if text is not None:
        (checkout / file).write_text(text)
    assert mutants.main(words) == 1
    assert capsys.readouterr().err == f"{said}\n"


@pytest.mark.usefixtures("checkout")
def test_ctrl_c_ends_a_run_with_one_message_and_exit_code_130(monkeypatch: pytest.MonkeyPatch, capsys) -> None:
    monkeypatch.setattr(mutants, "watch", lambda *_, **__: signal.default_int_handler(signal.SIGINT, None))
    assert mutants.main([]) == 130
    assert capsys.readouterr().err == "\ninterrupted\n"
