# SPDX-License-Identifier: GPL-2.0-or-later
"""The tree that the Helm chart copies to a node: the product with Debian 13's Python, glibc and libbpf.

Its Python names the tree's own loader and libraries in its ELF header. So it needs no variable that a program of the
host could inherit, and ``sys.executable`` works. All functions raise OSError, CalledProcessError.
"""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

from enforcer import __version__
from enforcer.chart import places
from tools.lab import kernels
from tools.packaging import deb, tree

_RELEASE = "trixie"
_PYTHON = "python3.13"
_MODULES = ("msgspec", "pyelftools", "rich", "tomlkit", "yaml")
# base-files has the texts of the licences. patchelf only serves the build.
_PACKAGES = ("base-files", "libbpf1", "libgcc-s1", "patchelf", _PYTHON, *(f"python3-{name}" for name in _MODULES))
_OPENED_BY_NAME = ("libbpf.so.1", "libgcc_s.so.1")  # glibc opens the second when a thread is ended
_UNUSED = shutil.ignore_patterns(
    *("__pycache__", "sitecustomize.py", "EXTERNALLY-MANAGED", "test", "pydoc_data", "unittest", "_pyrepl", "venv"),
    *("_test*", "_ctypes_test*", "_xx*", "xx*", "_dbm*", "readline*", "_codecs_*"),
)
_LIST_PACKAGES = (
    'for each in "$1"/var/cache/apt/archives/*.deb; do dpkg-deb -W --showformat='
    '\'${Package} ${Version} ${source:Package}\\n\' "$each"; done > "$1"/packages.txt'
)


def unpack_debian(root: Path) -> None:
    """Unpack the packages from this machine's mirror. None of their scripts runs. Raises KernelError too."""
    options = ["--quiet", "--variant=extract", "--format=directory", f"--include={','.join(_PACKAGES)}"]
    command = ["mmdebstrap", *options, f"--extract-hook={_LIST_PACKAGES}", _RELEASE, str(root), kernels.mirror()]
    subprocess.run(command, check=True, stdin=subprocess.DEVNULL)


def lay_out(top: Path, debian: Path, version: str = __version__) -> Path:
    """Write a tree and the link to it below ``top``, from what ``unpack_debian`` has left. Returns the tree."""
    draft = top / "product/usr"
    tree.lay_out(draft.parent, deb.MODULES, Path(places.CURRENT))
    _add_python(draft, debian)
    _add_libraries(draft, debian)
    _add_licences(draft, debian)
    name = f"{version}-{_digest(draft)}"
    home = top / places.HOME.lstrip("/")
    home.mkdir(parents=True)
    made = draft.rename(home / name)
    shutil.rmtree(draft.parent)
    _compile(made)
    _bind(made, debian)
    (home / Path(places.CURRENT).name).symlink_to(name)
    return made


def _add_python(draft: Path, debian: Path) -> None:
    (draft / "bin").mkdir()
    shutil.copy(debian / "usr/bin" / _PYTHON, draft / places.INTERPRETER)
    for part in (f"lib/{_PYTHON}", "lib/python3/dist-packages"):
        shutil.copytree(debian / "usr" / part, draft / part, symlinks=True, ignore=_UNUSED, dirs_exist_ok=True)


def _library_dir(debian: Path) -> Path:
    return debian / "usr/lib" / str(sysconfig.get_config_var("MULTIARCH"))


def _loader(debian: Path) -> list[str | Path]:
    """The command that runs a program of the unpacked Debian on its own libraries."""
    libraries = _library_dir(debian)
    return [next(libraries.glob("ld-linux-*")), "--inhibit-cache", "--library-path", libraries]


def _add_libraries(draft: Path, debian: Path) -> None:
    libraries = _library_dir(debian)
    opened = [libraries / name for name in _OPENED_BY_NAME]
    needed = set(opened)
    for program in (draft / places.INTERPRETER, *opened, *draft.rglob("*.so")):
        listed = subprocess.check_output([*_loader(debian), "--list", program], text=True)
        needed |= {Path(path) for path in re.findall(r"^\s*lib\S+ => (/\S+)", listed, re.MULTILINE)}
    (draft / places.LIBRARIES).mkdir()
    for library in needed:
        if not library.is_relative_to(debian):
            raise FileNotFoundError(f"the packages lack {library.name}: add its package in {__file__}")
        shutil.copyfile(library, draft / places.LIBRARIES / library.name)
    shutil.copy(_loader(debian)[0], draft / places.LOADER)


def _add_licences(draft: Path, debian: Path) -> None:
    """The versions in packages.txt lead to the sources."""
    licences = draft / "share/licences"
    shutil.copytree(debian / "usr/share/common-licenses", licences / "common-licenses")
    shutil.copyfile(debian / "packages.txt", licences / "packages.txt")
    shutil.copyfile(Path(__file__).with_name("debian") / "copyright", licences / "mount-enforcer")
    for notice in debian.glob("usr/share/doc/*/copyright"):
        shutil.copyfile(notice, licences / notice.parent.name)


def _digest(draft: Path) -> str:
    """Two builds with the same name must be the same, because a node keeps the tree that it has."""
    digest = hashlib.sha256(Path(__file__).read_bytes())
    for path in sorted(draft.rglob("*")):
        if path.is_file() and not path.is_symlink():
            digest.update(os.fsencode(path.relative_to(draft)) + b"\0" + hashlib.sha256(path.read_bytes()).digest())
    return digest.hexdigest()[:12]


def _compile(made: Path) -> None:
    """A copy changes the times of the sources, so the compiled files must not depend on them."""
    python = (made / places.LOADER, "--library-path", made / places.LIBRARIES, made / places.INTERPRETER, "-I", "-B")
    options = ("-q", "--invalidation-mode=unchecked-hash", "-x", "/pygments/", "-s", made)
    subprocess.run((*python, "-m", "compileall", *options, made / "lib"), check=True, stdout=sys.stderr)


def _bind(made: Path, debian: Path) -> None:
    """DT_RPATH, unlike DT_RUNPATH, holds for the libraries of extension modules too (ld.so(8))."""
    on_node = Path(places.HOME, made.name)
    patchelf = [*_loader(debian), debian / "usr/bin/patchelf"]
    python = made / places.INTERPRETER
    subprocess.run([*patchelf, "--force-rpath", "--set-rpath", on_node / places.LIBRARIES, python], check=True)
    subprocess.run([*patchelf, "--set-interpreter", on_node / places.LOADER, python], check=True)
    (made / places.PYTHON).symlink_to(on_node / places.INTERPRETER)
