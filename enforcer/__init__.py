# SPDX-License-Identifier: GPL-2.0-or-later
"""mount-enforcer: every mount on a cluster node is authorised by the cluster before the disk is touched."""

from __future__ import annotations

import sys

TYPE_CHECKING = False  # typing itself would take a third of an interpreter's start
if TYPE_CHECKING:
    from collections.abc import Sequence
    from importlib.machinery import ModuleSpec
    from types import ModuleType

__version__ = "0.7.0"


class _OldPaths:
    """The last one that the import system asks: it sees only names that lead to no file."""

    @staticmethod
    def find_spec(name: str, _path: Sequence[str] | None, _target: ModuleType | None = None) -> ModuleSpec | None:
        if not name.startswith("enforcer."):
            return None
        from enforcer import old_paths

        return old_paths.find_spec(name)


def keep_released_names(module: str) -> None:
    """Let a module fetch its old code from ``_released/`` when a program first asks for a name that it lacks.

    A plain ``__getattr__`` in the module would make type checkers accept every name there, also in our own code.
    """
    names = vars(sys.modules[module])

    def complete() -> None:
        from enforcer import old_paths

        old_paths.add_old_code(module, names)

    def missing(name: str) -> object:
        if name == "__all__" or not name.startswith("__"):  # each import asks for __path__, and import * for __all__
            complete()
        if name not in names:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        return names[name]

    def listed() -> list[str]:
        complete()
        return list(names)

    names.update(__getattr__=missing, __dir__=listed)


sys.meta_path.append(_OldPaths)
