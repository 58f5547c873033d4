# SPDX-License-Identifier: GPL-2.0-or-later
"""``python -m tools.path_length``: the documented name of :mod:`tools.bench.path_length`."""

from tools.bench.path_length import main

if __name__ == "__main__":
    raise SystemExit(main())
