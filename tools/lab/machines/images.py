# SPDX-License-Identifier: GPL-2.0-or-later
"""What the guests run, as read-only images: the host's programs, a kernel's modules, the checkout.

A guest needs no installation: it has what the host has. A directory of the host that is shared over 9p would do, but a
machine that has mounted one cannot be saved and restored (QEMU blocks the migration), and each open costs a request.
So the directories become erofs images, not compressed, each made once and kept below ``kernels.cache_dir()`` until what
it was made of changes.

Times of files are kept: by them Python knows that its compiled modules still fit.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import shlex
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import IO

from tools.lab import pace
from tools.lab.kernels import Kernel, cache_dir
from tools.lab.machines import new_mount

CHECKOUT = Path(__file__).resolve().parents[3]
KEPT = 3  # images of one kind: whoever goes from one state of the sources to another and back waits once
# Big, and of no use to a guest of the lab. What is missing here costs seconds, no more.
NOT_IN_USR = (
    *("games", "include", "lib32", "libx32", "src"),
    *(f"lib/{name}" for name in ("chromium", "debug", "firmware", "gcc", "git-core", "google-cloud-sdk", "jvm")),
    *(f"lib/{name}" for name in ("node_modules", "postgresql", "rustlib", "x86_64-linux-gnu/dri")),
    *(f"share/{name}" for name in ("doc", "fonts", "icons", "info", "locale", "man", "qemu", "vim")),
)
NOT_IN_CHECKOUT = (
    *(".git", "build", "dist", "docs", "tests"),
    *("tools/chaos", "tools/model", "tools/mutants", "tools/simulation", "tools/test"),
)
VENV_PACKAGES = ("rich", "elftools", "markdown_it", "mdurl", "pygments", "tomlkit")  # what the programs import from it

_open: list[IO[bytes]] = []  # what this process uses: nobody removes it meanwhile


class ImageError(Exception):
    """An image cannot be made; the message says why."""


def digest(parts: Iterable[object]) -> str:
    """A short name for everything that something depends on."""
    made = hashlib.sha256()
    for part in parts:
        made.update(repr(part).encode() + b"\0")
    return made.hexdigest()[:20]


def listing(top: Path, leave: Sequence[str] = ()) -> list[tuple[str, int, int]]:
    """Path, size and time of every file below a directory, but for those to ``leave``.

    Compiled modules are left out too. They follow from their sources, and pytest adds some while a lab runs.
    """
    found = list[tuple[str, int, int]]()
    for place, directories, files in os.walk(top):
        here = os.path.relpath(place, top)
        left = {name for name in (*directories, *files) if os.path.normpath(f"{here}/{name}") in leave}
        directories[:] = sorted(set(directories) - left - {"__pycache__"})
        for name in sorted(set(files) - left):
            about = os.lstat(f"{place}/{name}")
            found.append((f"{here}/{name}", about.st_size, about.st_mtime_ns))
    return found


def programs(say: Callable[[str], None]) -> Path:
    """The host's /usr and /etc, with a newer mount(8). ``say`` is told if it takes some time."""
    state = Path("/var/lib/dpkg/status").stat()
    leave = [f"usr/{name}" for name in NOT_IN_USR] + [str(path)[1:] for path in _compilers()]
    content = {"usr": Path("/usr"), "etc": Path("/etc"), **new_mount.files()}
    key = digest([state.st_mtime_ns, state.st_size, listing(Path("/etc")), leave, content])
    if not (cache_dir() / f"images/programs.{key}.erofs").exists():
        say(f"what this machine has installed is packed for the guests, once: about {pace.here(15)}")
    return _image("programs", key, content, leave)


def _compilers() -> Iterator[Path]:
    """What belongs to LLVM, but for its shared libraries, which BCC needs."""
    for llvm in Path("/usr/lib").glob("llvm-*"):
        yield from (path for path in llvm.iterdir() if path.name != "lib")
        yield from (path for path in llvm.glob("lib/*") if ".so" not in path.name)


def modules(kernel: Kernel) -> Path:
    """A kernel's modules; what is /lib/modules/VERSION in the guest is the image's root."""
    key = digest([kernel.version, (kernel.modules / "modules.dep").stat().st_mtime_ns])
    return _image(f"modules-{kernel.version}", key, {"": kernel.modules.resolve()}, ())


def checkout() -> Path:
    """The sources that this lab belongs to, compiled, with the packages that the programs import."""
    if os.access(CHECKOUT / "enforcer", os.W_OK):
        subprocess.run([sys.executable, "-m", "compileall", "-q", "enforcer", "tools"], cwd=CHECKOUT, check=True)
    site = next((CHECKOUT / ".venv/lib").glob("python3*/site-packages"), None)
    leave = list(NOT_IN_CHECKOUT)
    if site is not None:
        inside = site.relative_to(CHECKOUT)
        leave += [f"{inside}/{path.name}" for path in site.iterdir() if path.name not in VENV_PACKAGES]
    leave += [path.name for path in CHECKOUT.glob(".*_cache")] + [path.name for path in CHECKOUT.glob(".cache-*")]
    leave += sorted(path.name for path in CHECKOUT.iterdir() if path.suffix == ".md")  # or a page would cost six boots
    key = digest([str(CHECKOUT), listing(CHECKOUT, leave)])
    return _image("checkout", key, {"": CHECKOUT}, leave)


def _image(name: str, key: str, content: dict[str, Path], leave: Sequence[str]) -> Path:
    """The image of that name and key, made if it is not there. Raises ImageError."""
    place = cache_dir() / "images"
    place.mkdir(parents=True, exist_ok=True)
    target = place / f"{name}.{key}.erofs"
    with (place / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not target.exists():
            _make(target, content, leave)
        os.utime(target)
        hold(target)
        forget(place.glob(f"{name}.*.erofs"))
    return target


def _make(target: Path, content: dict[str, Path], leave: Sequence[str]) -> None:
    """The directories are gathered by bind mounts that nobody else sees, and that end with the command."""
    for left in target.parent.glob(f"{target.name.rsplit('.', 2)[0]}.*.new"):  # of an attempt that was interrupted
        left.unlink()
    draft = target.with_suffix(".new")
    stage = target.parent / "stage"
    stage.mkdir(exist_ok=True)
    steps = ["set -e", f"mount -t tmpfs stage {shlex.quote(str(stage))}"]
    for inside, source in content.items():
        where = shlex.quote(str(stage / inside))
        steps += [f"test -e {where} || mkdir {where}", f"mount --bind {shlex.quote(str(source))} {where}"]
    options = " ".join(f"--exclude-path={shlex.quote(path)}" for path in leave)
    options += " --exclude-regex='^usr/lib/modules/.'"  # the directory itself is where the guest's own are mounted
    steps.append(f"mkfs.erofs --quiet --preserve-mtime {options} {shlex.quote(str(draft))} {shlex.quote(str(stage))}")
    command = ["unshare", "--mount", "--propagation", "private", "sh", "-c", "\n".join(steps)]
    done = subprocess.run(command, capture_output=True, text=True, stdin=subprocess.DEVNULL)
    if done.returncode:
        draft.unlink(missing_ok=True)
        raise ImageError(f"{target.name} cannot be made: {(done.stderr or done.stdout).strip()[-500:]}")
    draft.rename(target)


def hold(path: Path) -> None:
    """Keep others from removing a file as long as this process lives."""
    file = path.open("rb")
    fcntl.flock(file, fcntl.LOCK_SH)
    _open.append(file)


def forget(paths: Iterable[Path], kept: int = KEPT) -> None:
    """Remove all but the newest, and none that somebody holds."""
    for path in sorted(paths, key=lambda path: path.stat().st_mtime_ns, reverse=True)[kept:]:
        with path.open("rb") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                continue
            path.unlink()
