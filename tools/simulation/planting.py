# SPDX-License-Identifier: GPL-2.0-or-later
"""Puts mutants into the product while its modules are loaded. No file is touched."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType


def plant(names: Sequence[str]) -> None:
    """Raises ValueError for a name that is no mutant of the product's Python code."""
    if not names:
        return
    before = set(sys.modules)
    from tools.mutants.__main__ import MUTANTS
    from tools.mutants.fit import broken

    for name in set(sys.modules) - before:  # the table of mutants loads some of the product
        if name.startswith("enforcer"):
            del sys.modules[name]
    known = {mutant.name: mutant for mutant in MUTANTS if mutant.file.startswith("enforcer/")}
    for name in (name for name in names if name not in known):
        raise ValueError(f"{name!r} is no mutant of the Python code; see python -m tools.mutants --list")
    usual = SourceFileLoader.get_code

    def get_code(loader: SourceFileLoader, module: str) -> CodeType | None:
        mutants = [known[name] for name in dict.fromkeys(names) if loader.path.endswith(f"/{known[name].file}")]
        if not mutants:
            return usual(loader, module)
        source = Path(loader.path).read_text()
        for mutant in mutants:
            source = broken(mutant, source)
        return compile(source, loader.path, "exec", dont_inherit=True)

    # mypy lets no method be replaced, but every later import must come by here.
    SourceFileLoader.get_code = get_code  # type: ignore[method-assign, assignment]
