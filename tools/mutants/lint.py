# SPDX-License-Identifier: GPL-2.0-or-later
"""What ``make lint`` has to find."""

from __future__ import annotations

from tools.mutants.row import Mutant

MUTANTS = (
    Mutant(
        "lint-ruff",
        "make lint finds what ruff finds.",
        "enforcer/util/clock.py",
        "from __future__ import annotations\n",
        "from __future__ import annotations\n\nimport json\n",
        "ruff check",
    ),
    Mutant(
        "lint-mypy",
        "make lint finds a wrong type.",
        "enforcer/kernel/fuse.py",
        "    return int(unique)\n",
        "    return str(unique)\n",
        "mypy --strict",
    ),
    Mutant(
        "lint-clang",
        "make lint finds what clang warns of.",
        "bpf/supers.h",
        "\tint late;\n",
        "\tint late, unused;\n",
        "clang -Wall -Wextra -Werror",
    ),
)
