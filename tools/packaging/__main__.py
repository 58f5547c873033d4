# SPDX-License-Identifier: GPL-2.0-or-later
"""``python -m tools.packaging KIND [DIRECTORY]``: build one file, or with ``dist`` all, and print their paths."""

from __future__ import annotations

import argparse
import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Callable
from functools import partial
from pathlib import Path

from tools.lab.kernels import KernelError
from tools.packaging import bpf, deb, image, rollout, rpm, tree


def _deb(place: Path, into: Path) -> Path:
    tree.lay_out(place, deb.MODULES)
    return deb.pack(place, into)


def _by_hatchling(target: str, place: Path, into: Path) -> Path:
    needed = tomllib.loads((bpf.ROOT / "pyproject.toml").read_text())["build-system"]["requires"]
    python = str(place / "bin/python")
    for command in (
        [sys.executable, "-m", "venv", str(place)],
        [python, "-m", "pip", "install", *needed],
        [python, "-m", "hatchling", "build", "-t", target, "-d", str(place / "built")],
    ):
        if (done := subprocess.run(command, cwd=bpf.ROOT, capture_output=True, text=True)).returncode:
            raise OSError(f"cannot build the {target}:\n{done.stderr.strip()}")
    return Path(shutil.copy(next(place.glob("built/*")), into))


_KINDS: dict[str, Callable[[Path, Path], Path]] = {
    "deb": _deb,
    "rpm": rpm.build,
    "wheel": partial(_by_hatchling, "wheel"),
    "sdist": partial(_by_hatchling, "sdist"),
    "image": image.build,
    "chart": rollout.chart,
    "collection": rollout.collection,
}


def _build(kind: str, into: Path) -> Path:
    with tempfile.TemporaryDirectory() as place:
        built = _KINDS[kind](Path(place), into)
    print(built, flush=True)
    return built


def _build_all(into: Path) -> None:
    """The checksums are there only if every file was built."""
    sums = into / "SHA256SUMS"
    sums.unlink(missing_ok=True)
    files = sorted(_build(kind, into) for kind in _KINDS)
    sums.write_text("".join(f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.name}\n" for file in files))
    print(sums)


def main() -> int:
    """Returns the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tools.packaging", description="Build a package.")
    parser.add_argument("kind", choices=[*_KINDS, "dist"])
    parser.add_argument("into", nargs="?", type=Path, default=bpf.ROOT / "dist", metavar="DIRECTORY")
    wanted = parser.parse_args()
    os.umask(0o022)
    try:
        os.environ["SOURCE_DATE_EPOCH"] = str(tree.source_date())
        if not bpf.OBJECT.exists():
            bpf.compile_object(bpf.OBJECT)
        wanted.into.mkdir(parents=True, exist_ok=True)
        if wanted.kind == "dist":
            _build_all(wanted.into)
        else:
            _build(wanted.kind, wanted.into)
    except (OSError, ValueError, subprocess.CalledProcessError, bpf.CompileError, KernelError) as error:
        print(f"{wanted.kind}: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130
    return 0


if __name__ == "__main__":
    sys.exit(main())
