# SPDX-License-Identifier: GPL-2.0-or-later
"""Lint names the file and the line of each fault in the source text."""

from __future__ import annotations

from pathlib import Path

import pytest

from tools.test import source_checks

HEAD = f"# {source_checks.LICENCE}\n"
SECONDS = "tests/vm/seconds.toml"
TABLE = '# a comment\nmost = 10\n[seconds]\n"gate/test_a.py" = 10\n'
SUBCLASS = HEAD + "import argparse\nclass A(argparse.ArgumentParser):\n"
GOOD = {
    "enforcer/__init__.py": "",
    "tests/vm/gate/test_a.py": HEAD + "pytestmark = pytest.mark.quick\n",
    "tests/vm/gate/test_b.py": HEAD + "pytestmark = pytest.mark.soak\n",
    SECONDS: TABLE,
}


@pytest.mark.parametrize(
    ("file", "text", "found"),
    [
        (SECONDS, TABLE, ""),
        ("tools/b.py", "\n" + HEAD, "tools/b.py:1: the first line must be"),
        ("tests/vm/san/test_b.py", HEAD, "tests/vm/san/test_b.py:1: tests/vm/gate/test_b.py has the same name"),
        ("tests/unit/test_b.py", HEAD, ""),
        ("tests/vm/gate/test_b.py", HEAD + "\n\n@pytest.mark.ci\n", "tests/vm/gate/test_b.py:4: CI runs cases"),
        (SECONDS, TABLE.replace("most = 10", "most = 9.5"), f"{SECONDS}:2: the ci cases take 10 s, at most 9.5 s"),
        (SECONDS, TABLE + '"gate/test_c.py" = 0\n', f"{SECONDS}:5: there is no file tests/vm/gate/test_c.py"),
        (SECONDS, TABLE + '"gate/test_b.py" = "1"\n', f"{SECONDS}:1: it needs the number"),
        (SECONDS, "[seconds]\n", f"{SECONDS}:1: it needs the number"),
        (SECONDS, "most = ", f"{SECONDS}:1: Invalid value"),
        ("enforcer/a.py", HEAD + "import _colorize", "enforcer/a.py:2: _colorize is private"),
        ("enforcer/a.py", HEAD + "from os import _wrap_close", "enforcer/a.py:2: os._wrap_close is private"),
        ("enforcer/a.py", HEAD + "parser._actions", "enforcer/a.py:2: _actions is private"),
        ("enforcer/a.py", HEAD + 'getattr(parser, "_actions")', "enforcer/a.py:2: _actions is private"),
        ("enforcer/a.py", SUBCLASS + "    def f(self): self._actions", "enforcer/a.py:4: _actions is private"),
        ("enforcer/a.py", SUBCLASS + "    def _get_value(self): self._get_value()", "enforcer/a.py:4: _get_value is"),
        ("enforcer/a.py", SUBCLASS + "    def _of_a_later_python(self): ...", "enforcer/a.py:4: _of_a_later_python"),
        ("enforcer/a.py", SUBCLASS + "    def _own(self, other): self._mine = other._own(), other._mine", ""),
        ("enforcer/a.py", HEAD + "import os\nfrom enforcer._b import _c\nos._exit(row._replace())", ""),
    ],
)
def test_each_fault_is_named_once_with_its_place(file: str, text: str, found: str, tmp_path: Path, capsys) -> None:
    for name, content in (GOOD | {file: text}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(content)
    assert source_checks.main(tmp_path) == bool(found)
    said = capsys.readouterr().out
    assert said.startswith(found) and len(said.splitlines()) == bool(found)
