# SPDX-License-Identifier: GPL-2.0-or-later
"""mount-enforcer: every mount on a cluster node is authorised by the cluster before the disk is touched."""

from __future__ import annotations

import sys

TYPE_CHECKING = False  # typing itself would take a third of an interpreter's start
if TYPE_CHECKING:
    from collections.abc import Sequence
    from importlib.machinery import ModuleSpec
    from types import ModuleType

__version__ = "0.3.0"


class _OldPaths:
    """The last one that the import system asks: it sees only names that lead to no file."""

    @staticmethod
    def find_spec(name: str, _path: Sequence[str] | None, _target: ModuleType | None = None) -> ModuleSpec | None:
        if not name.startswith("enforcer."):
            return None
        from enforcer import old_paths

        return old_paths.find_spec(name)


sys.meta_path.append(_OldPaths)
