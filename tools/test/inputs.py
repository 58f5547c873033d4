# SPDX-License-Identifier: GPL-2.0-or-later
"""The files on which the result of a test file depends, and their digest.

In doubt a file counts. Only pages, tests and the tools that no guest runs have to be reached from the test file: by an
import, or by a string that names them.
"""

from __future__ import annotations

import ast
import functools
import hashlib
import os
import re
import subprocess
import tempfile
from collections.abc import Collection, Iterator
from fnmatch import fnmatchcase
from pathlib import Path, PurePosixPath

_READ_ANYTHING = ("tests/unit/", "tests/compat/", "tests/packages/", "tests/screens/", "tests/site/")
_OWN_TOOLS = tuple(
    f"tools/{name}/" for name in ("bench", "chaos", "draw", "model", "mutants", "rig", "scaling", "simulation")
)
_ON_DEMAND = ("tests/", "tools/test/", *_OWN_TOOLS)
_UNREAD = ("tests/vm/seconds.toml",)  # it only orders the suites
_MODULE = re.compile(r"\b(?:tools|tests)(?:\.\w+)+")


def _is_page(name: str) -> bool:
    if name.startswith("docs/man/"):  # the wheel and the packages install them
        return False
    return name.startswith("docs/") or (name.endswith(".md") and "/" not in name)


def _always_counts(name: str) -> bool:
    return not (_is_page(name) or name in _UNREAD or (name.startswith(_ON_DEMAND) and name.endswith(".py")))


def _listed(root: Path) -> list[str]:
    """List the files that git tracks or would take, committed or not."""
    with tempfile.TemporaryDirectory() as empty:
        repository = root / ".git"
        if not repository.exists():  # git reads .gitignore for an empty repository as well
            repository = Path(empty)
            subprocess.run(["git", "init", "--quiet", "--bare", empty], check=True)
        git = ["git", f"--git-dir={repository}", f"--work-tree={root}"]
        listed = subprocess.check_output([*git, "ls-files", "-z", "-co", "--exclude-standard"], cwd=root)
    return sorted({os.fsdecode(name) for name in listed.split(b"\0") if name})


@functools.cache
def _words(source: bytes, package: str) -> tuple[set[str], set[str]]:
    """Find the modules that a Python file names, and its strings. A field of an f-string becomes ``*``."""
    try:
        nodes = list(ast.walk(ast.parse(source)))
    except (SyntaxError, ValueError):  # the tests that import it will say so
        return set(), set()
    docstrings = {id(node.value) for node in nodes if isinstance(node, ast.Expr)}
    modules = set[str]()
    strings = set[str]()
    for node in nodes:
        if isinstance(node, ast.Import):
            modules.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            above = package.rsplit(".", node.level - 1)[0] if node.level else ""
            modules.update(".".join(filter(None, (above, node.module, alias.name))) for alias in node.names)
        elif isinstance(node, ast.JoinedStr):
            strings.add("".join(str(part.value) if isinstance(part, ast.Constant) else "*" for part in node.values))
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and id(node) not in docstrings:
            strings.add(node.value)
    modules.update(f"{name}.__main__" for text in strings for name in _MODULE.findall(text))
    return modules, strings


class Tree:
    """A checkout as it was when this was made. Making one raises OSError, CalledProcessError."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._seen = dict[tuple[object, ...], str]()
        self._files = self._read()
        self._named = dict[str, set[str]]()

    def _read(self) -> dict[str, str]:
        found = {}
        for name in _listed(self._root):
            file = self._root / name
            if file.is_symlink():
                found[name] = str(file.readlink())
            elif file.is_file():
                about = file.stat()
                key = (name, about.st_ino, about.st_size, about.st_ctime_ns)
                if key not in self._seen:
                    self._seen[key] = f"{about.st_mode & 0o100} {hashlib.sha256(file.read_bytes()).hexdigest()}"
                found[name] = self._seen[key]
        return found

    def digest(self, start: str, *, only_imports: bool = False, now: bool = False) -> str:
        """Digest the inputs of a test file or program. Raises OSError, CalledProcessError.

        With ``only_imports`` only the imported parts of product and lab count. With ``now`` the files are read again.
        """
        files = self._read() if now else self._files
        if start.startswith(_READ_ANYTHING):
            counted: Collection[str] = files
        else:
            reached = self._reached(start, only_imports)
            folders = tuple(tool for tool in _OWN_TOOLS if any(name.startswith(tool) for name in reached))
            counted = [
                name
                for name in files
                if name in reached or name.startswith(folders) or (not only_imports and _always_counts(name))
            ]
        return hashlib.sha256(repr([(name, files[name]) for name in counted]).encode()).hexdigest()[:20]

    def _reached(self, start: str, only_imports: bool) -> set[str]:
        reached = {start, *(f"{folder}/conftest.py" for folder in PurePosixPath(start).parents)}
        left = list(reached)
        while left:
            name = left.pop()
            if name in self._files and name.endswith(".py") and (only_imports or not name.startswith("enforcer/")):
                if name not in self._named:
                    self._named[name] = set(self._named_by(name))
                left += self._named[name] - reached
                reached |= self._named[name]
        return reached

    def _named_by(self, name: str) -> Iterator[str]:
        package = str(PurePosixPath(name).parent).replace("/", ".")
        modules, strings = _words((self._root / name).read_bytes(), package)
        for module in modules:
            parts = module.split(".")
            for path in ("/".join(parts[: length + 1]) for length in range(len(parts))):
                yield from (f"{path}.py", f"{path}/__init__.py")
        # A test imports its helpers by their bare names, also from other folders, or gives one to a guest.
        helpers = {f"{module.partition('.')[0]}.py" for module in modules}
        helpers |= {PurePosixPath(text).name for text in strings if text.endswith(".py") and "test_" not in text}
        yield from (file for file in self._files if file.startswith("tests/") and file.rpartition("/")[2] in helpers)
        if name.startswith("tools/test/"):  # it names all pages, and reads none
            return
        for text in strings:
            if text.endswith(".md") or text.startswith("docs/"):
                globs = (text.removeprefix("*/"), f"docs/{text}", f"{text.rstrip('/')}/*")
                yield from (page for page in filter(_is_page, self._files) if any(fnmatchcase(page, g) for g in globs))
