# SPDX-License-Identifier: GPL-2.0-or-later
"""Rebuilds images with the hold, or without it. A new image replaces the old one only after it has been read back.

So the tools write to a file of our choice. Neither dpkg's trigger nor update-initramfs would do: up to version 106,
dracut writes over its image in place, and deletes it if /boot is full. update-initramfs may be either tool's, and
succeeds also when it has done nothing.
"""

from __future__ import annotations

import contextlib
import fcntl
import glob
import os
import shlex
import subprocess
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from enforcer.boot.hold import boot_files, images, switch
from enforcer.boot.hold.images import Contents, Image, Standard, Use
from enforcer.boot.hold.listing import COMMAND
from enforcer.linux.distribution import text_of
from enforcer.model.findings import some
from enforcer.util.errors import EnforcerError

Runner = Callable[[Sequence[str]], int]
LOCK = "run/enforcer/rebuild.lock"
_HOOKS = "etc/initramfs/post-update.d"  # of the boot loaders (Debian Linux Kernel Handbook, "Initramfs hooks")
_CRASH_KERNEL = "sys/kernel/kexec_crash_loaded"


def run_tool(command: Sequence[str]) -> int:
    """Return the exit code. Raises OSError."""
    path = f"{os.environ.get('PATH') or os.defpath}:/usr/sbin:/sbin"  # su(1) keeps a user's $PATH
    # Debian's dracut would give the boot loader's hooks the new file before it has its name.
    variables = {**os.environ, "PATH": path, "NO_POST_UPDATE_HOOKS": "1"}
    return subprocess.call(command, stdin=subprocess.DEVNULL, stdout=2, env=variables)


@dataclass(slots=True)
class Result:
    """``failures`` has a sentence for each step that went wrong."""

    rebuilt: list[str] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)


class Rebuilder:
    """``say`` gets the progress."""

    def __init__(self, root: Path, runner: Runner, say: Callable[[str], None]) -> None:
        self.root, self._runner, self._say = root, runner, say
        self._standard = Standard(root)

    def needed(self, *, with_hold: bool) -> Iterator[tuple[Image, Contents]]:
        """Yield the images that are not as wanted. Each is read when its turn comes. Raises OSError."""
        for image in images.find(self.root):
            contents = images.read(image)
            if self._is_wrong(contents, with_hold=with_hold) or self._standard.marker(image).exists():
                yield image, contents

    def _is_wrong(self, contents: Contents, *, with_hold: bool) -> bool:
        return bool(self._standard.flaw(contents)) if with_hold else contents.has_hold

    def rebuild(self, *, with_hold: bool, asked: bool) -> Result:
        """Rebuild each image that needs it. Unless ``asked``, leave out those with an obstacle. Raises nothing."""
        result = Result()
        with _noted(result, "an image may not be rebuilt"):
            if any(self.needed(with_hold=with_hold)):
                with self._turn():
                    self._rebuild_each(result, with_hold=with_hold, asked=asked)
        return result

    def _rebuild_each(self, result: Result, *, with_hold: bool, asked: bool) -> None:
        for image, contents in self.needed(with_hold=with_hold):
            may = asked or not self._standard.obstacle(image, contents, with_hold=with_hold)
            if (
                may
                and self._is_wrong(contents, with_hold=with_hold)
                and self._standard.command(image, contents, Path())
            ):
                with _noted(result, f"{image.path} is not rebuilt"):
                    self._replace(image, contents, with_hold=with_hold, asked=asked)
                    result.rebuilt.append(str(image.path))
            if self._standard.marker(image).exists():
                with _noted(result, f"{image.path} is rebuilt, but the old one may still be used"):
                    self._announce(image)
                    self._standard.marker(image).unlink()

    @contextlib.contextmanager
    def _turn(self) -> Iterator[None]:
        """Wait for another rebuild. It may leave nothing to do."""
        (self.root / LOCK).parent.mkdir(exist_ok=True)
        lock = os.open(self.root / LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                self._say("waiting for another rebuild of the initramfs")
                fcntl.flock(lock, fcntl.LOCK_EX)
            yield
        finally:
            os.close(lock)

    def _replace(self, image: Image, contents: Contents, *, with_hold: bool, asked: bool) -> None:
        old = image.path.resolve()
        for left in old.parent.glob(f".{glob.escape(old.name)}*.new"):  # of a run that was killed
            left.unlink()
        new = old.with_name(f".{old.name}.{os.getpid()}.new")  # the tool of such a run may still write
        try:
            self._run(self._standard.command(image, contents, new))
            made = images.read(image._replace(path=new))
            if made.trouble:
                raise EnforcerError(f"the new one cannot be read: {made.trouble}")
            if made.has_hold is not with_hold or self._standard.has_hold(made) is not with_hold:
                raise EnforcerError(f"the new one {'lacks' if with_hold else 'still has'} the hold")
            if not asked and (lost := self._standard.lost(contents, made)):
                said = f"the new one lacks {some(lost)}; if no boot needs that, run: {COMMAND}"
                raise EnforcerError(said if with_hold else f"the new one lacks {some(lost)}")
            if switch.is_on(self.root) is not with_hold:
                raise EnforcerError(f"the hold has been switched {'off' if with_hold else 'on'} meanwhile")
            self._standard.marker(image).parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._standard.marker(image).touch()
            boot_files.replace(new, old, self.root, for_loader=image.use is not Use.KDUMP)
        finally:
            with contextlib.suppress(OSError):
                new.unlink()

    def _announce(self, image: Image) -> None:
        """Update the copies of an image: that of the boot loader, or that in the memory of the crash kernel."""
        if image.use is Use.BOOT and (self.root / _HOOKS).is_dir():
            self._run(["run-parts", f"--arg={image.kernel}", f"--arg={image.path}", str(self.root / _HOOKS)])
        elif image.use is Use.KDUMP and text_of(self.root / _CRASH_KERNEL).strip() == "1":
            self._run(["kdumpctl" if image.path.name.endswith("kdump.img") else "kdump-config", "reload"])

    def _run(self, command: Sequence[str]) -> None:
        self._say(f"running: {shlex.join(command)}")
        if code := self._runner(command):
            raise EnforcerError(f"{command[0]} has failed with exit code {code}")


@contextlib.contextmanager
def _noted(result: Result, what: str) -> Iterator[None]:
    """Turn an error into a failure of the result, so that the other images get their turn."""
    try:
        yield
    except EnforcerError as error:
        result.failures.append(f"{what}: {error}")
    except OSError as error:
        result.failures.append(f"{what}: {error.filename}: {error.strerror}")


def left_with_hold(root: Path, *, was_on: bool) -> list[str]:
    """Name the images that may keep the hold although it is off. Raises OSError.

    Such an image still boots, and the real root then starts the stacks.
    """
    found = []
    for image in images.find(root):
        contents = images.read(image)
        if contents.has_hold:
            found.append(f"{image.path} boots, but keeps the hold until you rebuild it")
        elif contents.trouble and was_on:
            found.append(f"{image.path} cannot be read; if it has the hold, rebuild it with your own tool")
    return found
