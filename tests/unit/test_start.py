# SPDX-License-Identifier: GPL-2.0-or-later
"""How fast the programs start, without a clock: by what they load beyond a bare interpreter. And how they end when
Ctrl-C comes before they have begun."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from lab_waiting import LONG_S

from enforcer.cli.arguments import VERBS

pytestmark = pytest.mark.thorough

ROOT = Path(__file__).resolve().parents[2]
PROGRAMS = {
    "enforcer": "enforcer.cli.main",
    "enforcerd": "enforcer.daemon.main",
    "enforcer-keeper": "enforcer.keeper.main",
    "enforcer-revoker": "enforcer.revoker.main",
}
SLOW = {
    "asyncio",
    "concurrent",
    "ctypes",
    "dataclasses",
    "inspect",
    "logging",
    "pathlib",
    "rich",
    "shutil",
    "sqlite3",
    "ssl",
    "subprocess",
    "tomllib",
    "traceback",
    "typing",
}
NOWHERE = ["--socket", "/nonexistent/control.sock"]

if sys.version_info[:2] == (3, 14):  # its argparse loads what colours need even if they are off; 3.15 does not
    SLOW -= {"dataclasses", "inspect"}

TRACED = """
import sys
before = set(sys.modules)
from {module} import main
try:
    main({arguments!r})
except SystemExit:
    pass
sys.stderr.write("\\n" + " ".join(name for name in sys.modules if name not in before))
"""

# The audit event comes before a module is looked for (sys.addaudithook, event "import").
INTERRUPTED = """
import signal, sys
begun = []
def watch(event, details):
    if event == "import" and details[0] not in begun:
        begun.append(details[0])
        if details[0] == {at!r}:
            signal.raise_signal(signal.SIGINT)
sys.addaudithook(watch)
from {module} import main
try:
    sys.exit(main({arguments!r}))
finally:
    if not {at!r}:
        sys.stderr.write("\\n" + " ".join(begun))
"""


def python(code: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, timeout=LONG_S)


def loaded(program: str, *arguments: str) -> list[str]:
    """The modules that a command loads, in their order, beyond those of an interpreter that does nothing."""
    done = python(TRACED.format(module=PROGRAMS[program], arguments=[*arguments]))
    return done.stderr.rsplit("\n", 1)[-1].split()


def slow(modules: list[str]) -> set[str]:
    return SLOW & {module.split(".")[0] for module in modules}


@pytest.mark.parametrize("program", PROGRAMS)
def test_help_loads_next_to_nothing(program: str) -> None:
    modules = loaded(program, "--help")
    assert "argparse" in modules and slow(modules) == set()


@pytest.mark.parametrize("verb", VERBS)
def test_help_of_a_verb_loads_no_verb(verb: str) -> None:
    modules = loaded("enforcer", verb, "--help")
    assert [module for module in modules if module.startswith("enforcer.cli.commands")] == []
    assert slow(modules) == set()


@pytest.mark.parametrize(
    "command",
    [
        ["who"],
        ["status", "--json"],
        ["fence", "run", "node-1"],
        ["fence", "confirm", "node-1", "--boot-id", "b"],
        ["version"],
    ],
    ids=" ".join,
)
def test_what_asks_the_daemon_loads_a_socket_and_json(command: list[str]) -> None:
    modules = loaded("enforcer", *NOWHERE, *command)
    assert f"enforcer.cli.commands.{command[0]}" in modules
    assert slow(modules) - {"pathlib"} == set()  # --socket has made a path


@pytest.mark.parametrize("command", [["explain", "last", "--file", "docs/refusal.jsonl", "--json"], ["drain"]])
def test_explain_and_drain_need_no_loop_and_no_tables(command: list[str]) -> None:
    modules = loaded("enforcer", *NOWHERE, *command)
    assert slow(modules) & {"asyncio", "concurrent", "ctypes", "logging", "rich", "sqlite3", "ssl"} == set()


STORES = {
    "sqlite": 'kind = "sqlite"',
    "etcd": 'kind = "etcd"\nendpoints = ["http://192.0.2.1:2379"]',
    "sanlock": 'kind = "sanlock"\ndevice = "/dev/disk/by-id/x"\nhost_id = 1',
    "external": 'kind = "external"\nsocket = "/run/x"',
}
MADE = """
import sys
from enforcer import settings
from enforcer.daemon.config import backends
from enforcer.daemon import main, signals
from enforcer.model.lease import Holder
chosen = settings.parse({text!r})
access = backends.make_access(chosen)
me = Holder("node-1", "boot-1", "s1")
backends.make_board(backends.make_store(chosen, me, access, backends.GuaranteeSource(None)))
backends.make_view(chosen, None, None, None, None, None)
print(*sys.modules)
"""


@pytest.mark.parametrize("kind", STORES)
def test_the_daemon_loads_the_store_that_is_set_and_no_other(kind: str, tmp_path: Path) -> None:
    text = f'[store]\n{STORES[kind]}\n[paths]\nstate_dir = "{tmp_path}"\nrun_dir = "{tmp_path}"\n'
    done = python(MADE.format(text=text))
    modules = done.stdout.split()
    names = {
        each: {"enforcer.stores.sqlite" if each == "sqlite" else f"enforcer.stores.{each}.store"} for each in STORES
    }
    assert {each for each in STORES if names[each] & {*modules}} == {kind}, done.stderr
    others = {"enforcer.cluster.pacemaker.pacemaker", "xml", "rich", "elftools", "importlib.resources", "tomlkit"}
    assert others & {*modules} == set()
    assert ("enforcer.stores.etcd.connection.client" in modules) == (
        kind in ("etcd", "sanlock")
    )  # which share their records


KEEPER = """
import sys
from enforcer.keeper import main
main._stay_small(["http://192.0.2.1:2379"])
from enforcer.keeper import duties
"""
WITH_ETCD = (
    "from enforcer.stores.etcd.connection import access; "
    "from enforcer.stores.etcd import verifying_client as same_cluster, session\n"
)
REVOKER = "import sys\nfrom enforcer import settings\nfrom enforcer.revoker import main, serving\n"
HELD = """
rss = next(line.split()[1] for line in open("/proc/self/status") if line.startswith("VmRSS"))
print(rss, *sys.modules)
"""


@pytest.mark.parametrize(
    ("code", "mib", "without"),
    [
        (KEEPER, 14, {"enforcer.stores.etcd.connection.client", "enforcer.kernel.upcall"}),
        (KEEPER + WITH_ETCD, 14, {"enforcer.stores.exclusion"}),
        (REVOKER, 14, {"asyncio", "enforcer.cluster", "enforcer.kernel", "enforcer.stores"}),
    ],
    ids=["keeper", "keeper with etcd", "revoker"],
)
def test_what_is_locked_into_memory_is_small_when_it_serves(code: str, mib: int, without: set[str]) -> None:
    rss_kib, *modules = python(code + HELD).stdout.split()
    bare_kib = python("import sys" + HELD).stdout.split()[0]  # it differs between builds of Python
    assert int(rss_kib) - int(bare_kib) < mib * 1024
    never = {"_hashlib", "_ssl", "enforcer.policy.rules", "enforcer.storage", "sqlite3", "tomlkit"}
    assert (without | never) & {*modules} == set()


@pytest.mark.parametrize(
    ("program", "arguments"),
    [
        ("enforcer", ["--help"]),
        ("enforcer", [*NOWHERE, "who"]),
        *((program, ["--config", "/nonexistent/enforcer.toml"]) for program in PROGRAMS if program != "enforcer"),
    ],
    ids=lambda value: value if isinstance(value, str) else value[-1],
)
def test_an_interrupted_start_says_nothing(program: str, arguments: list[str]) -> None:
    def interrupted(at: str) -> subprocess.CompletedProcess[str]:
        return python(INTERRUPTED.format(at=at, module=PROGRAMS[program], arguments=arguments))

    begun = interrupted("").stderr.rsplit("\n", 1)[-1].split()
    ours = begun[begun.index("enforcer.util") + 1 :]
    assert len(ours) > 5
    for at in {*ours[:: len(ours) // 5], ours[-1]}:
        done = interrupted(at)
        assert (done.returncode, done.stdout, done.stderr) == (130, "", ""), f"interrupted at {at}"


def test_a_process_that_ignores_the_signal_goes_on_ignoring_it() -> None:
    """As a shell without job control starts what runs in the background."""
    code = INTERRUPTED.format(at="argparse", module=PROGRAMS["enforcer"], arguments=["version"])
    done = subprocess.run(
        [sys.executable, "-c", code],
        cwd=ROOT,
        capture_output=True,
        text=True,
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_IGN),
    )
    assert (done.returncode, done.stderr) == (0, "") and done.stdout.startswith("enforcer ")


def test_after_the_start_the_signal_is_pythons_again() -> None:
    code = "import signal; from enforcer.cli.main import main; main(['version'])\n"
    assert python(code + "assert signal.getsignal(2) is signal.default_int_handler").returncode == os.EX_OK
