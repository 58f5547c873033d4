# SPDX-License-Identifier: GPL-2.0-or-later
"""``python -m tools.packaging deb|rpm|image [DIRECTORY]``: build a package or the image, and print its path."""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from tools.lab.kernels import KernelError
from tools.packaging import bpf, deb, image, rpm, tree


def _deb(place: Path, into: Path) -> Path:
    tree.lay_out(place, deb.MODULES)
    return deb.pack(place, into)


def main() -> int:
    """Returns the exit code."""
    kinds = {"deb": _deb, "rpm": rpm.build, "image": image.build}
    parser = argparse.ArgumentParser(prog="python -m tools.packaging", description="Build a package.")
    parser.add_argument("kind", choices=list(kinds))
    parser.add_argument("into", nargs="?", type=Path, default=bpf.ROOT / "dist", metavar="DIRECTORY")
    wanted = parser.parse_args()
    os.umask(0o022)
    try:
        if not bpf.OBJECT.exists():
            bpf.compile_object(bpf.OBJECT)
        wanted.into.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory() as place:
            print(kinds[wanted.kind](Path(place), wanted.into))
    except (OSError, subprocess.CalledProcessError, bpf.CompileError, KernelError) as error:
        print(f"{wanted.kind}: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130
    return 0


if __name__ == "__main__":
    sys.exit(main())
