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
from enforcer.boot.hold.hold_list import COMMAND
from enforcer.boot.hold.images import BootImage, ImageChecker, ImageContents, ImageUse
from enforcer.linux.distribution import read_text_or_empty
from enforcer.model.findings import format_names
from enforcer.util.errors import EnforcerError

Runner = Callable[[Sequence[str]], int]
LOCK = "run/enforcer/rebuild.lock"
_HOOKS = "etc/initramfs/post-update.d"  # of the boot loaders (Debian Linux Kernel Handbook, "Initramfs hooks")
_CRASH_KERNEL = "sys/kernel/kexec_crash_loaded"


def run_tool(command: Sequence[str]) -> int:
    """Run a tool, and return its exit code.

    Raises OSError.
    """
    path = f"{os.environ.get('PATH') or os.defpath}:/usr/sbin:/sbin"  # su(1) keeps a user's $PATH
    # Debian's dracut would give the boot loader's hooks the new file before it has its name.
    variables = {**os.environ, "PATH": path, "NO_POST_UPDATE_HOOKS": "1"}
    return subprocess.call(command, stdin=subprocess.DEVNULL, stdout=2, env=variables)


@dataclass(slots=True)
class RebuildResult:
    """The outcome of a rebuild.

    ``failures`` has a message for each step that failed.
    """

    rebuilt: list[str] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)


class ImageRebuilder:
    """Rebuilds images with or without the hold.

    ``report`` receives the progress messages.
    """

    def __init__(self, root: Path, runner: Runner, report: Callable[[str], None]) -> None:
        self.root, self._runner, self._report = root, runner, report
        self._checker = ImageChecker(root)

    def images_to_rebuild(self, *, with_hold: bool) -> Iterator[tuple[BootImage, ImageContents]]:
        """Yield the images that need a rebuild.

        Each is read only when it is reached. Raises OSError.
        """
        for image in images.find(self.root):
            contents = images.read(image)
            if self._needs_rebuild(contents, with_hold=with_hold) or self._checker.marker(image).exists():
                yield image, contents

    def _needs_rebuild(self, contents: ImageContents, *, with_hold: bool) -> bool:
        return bool(self._checker.rebuild_reason(contents)) if with_hold else contents.has_hold

    def rebuild(self, *, with_hold: bool, asked: bool) -> RebuildResult:
        """Rebuild each image that needs it. Unless ``asked``, leave out those with an obstacle. Raises nothing."""
        result = RebuildResult()
        with _record_failure(result, "an image may not be rebuilt"):
            if any(self.images_to_rebuild(with_hold=with_hold)):
                with self._lock():
                    self._rebuild_each(result, with_hold=with_hold, asked=asked)
        return result

    def _rebuild_each(self, result: RebuildResult, *, with_hold: bool, asked: bool) -> None:
        for image, contents in self.images_to_rebuild(with_hold=with_hold):
            may = asked or not self._checker.obstacle(image, contents, with_hold=with_hold)
            if (
                may
                and self._needs_rebuild(contents, with_hold=with_hold)
                and self._checker.build_command(image, contents, Path())
            ):
                with _record_failure(result, f"{image.path} is not rebuilt"):
                    self._replace(image, contents, with_hold=with_hold, asked=asked)
                    result.rebuilt.append(str(image.path))
            if self._checker.marker(image).exists():
                with _record_failure(result, f"{image.path} is rebuilt, but the old one may still be used"):
                    self._update_copies(image)
                    self._checker.marker(image).unlink()

    @contextlib.contextmanager
    def _lock(self) -> Iterator[None]:
        """Hold the rebuild lock.

        Another rebuild that had it before may have left nothing to do.
        """
        (self.root / LOCK).parent.mkdir(exist_ok=True)
        lock = os.open(self.root / LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                self._report("waiting for another rebuild of the initramfs")
                fcntl.flock(lock, fcntl.LOCK_EX)
            yield
        finally:
            os.close(lock)

    def _replace(self, image: BootImage, contents: ImageContents, *, with_hold: bool, asked: bool) -> None:
        old = image.path.resolve()
        for left in old.parent.glob(f".{glob.escape(old.name)}*.new"):  # of a run that was killed
            left.unlink()
        new = old.with_name(f".{old.name}.{os.getpid()}.new")  # the tool of such a run may still write
        try:
            self._run(self._checker.build_command(image, contents, new))
            made = images.read(image._replace(path=new))
            if made.error:
                raise EnforcerError(f"the new one cannot be read: {made.error}")
            if made.has_hold is not with_hold or self._checker.has_hold(made) is not with_hold:
                raise EnforcerError(f"the new one {'lacks' if with_hold else 'still has'} the hold")
            if not asked and (lost := self._checker.lost_drivers(contents, made)):
                message = f"the new one lacks {format_names(lost)}; if no boot needs that, run: {COMMAND}"
                raise EnforcerError(message if with_hold else f"the new one lacks {format_names(lost)}")
            if switch.is_on(self.root) is not with_hold:
                raise EnforcerError(f"the hold has been switched {'off' if with_hold else 'on'} meanwhile")
            self._checker.marker(image).parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._checker.marker(image).touch()
            boot_files.replace(new, old, self.root, for_loader=image.use is not ImageUse.KDUMP)
        finally:
            with contextlib.suppress(OSError):
                new.unlink()

    def _update_copies(self, image: BootImage) -> None:
        """Update the copies of an image: that of the boot loader, or that in the memory of the crash kernel."""
        if image.use is ImageUse.BOOT and (self.root / _HOOKS).is_dir():
            self._run(["run-parts", f"--arg={image.kernel}", f"--arg={image.path}", str(self.root / _HOOKS)])
        elif image.use is ImageUse.KDUMP and read_text_or_empty(self.root / _CRASH_KERNEL).strip() == "1":
            self._run(["kdumpctl" if image.path.name.endswith("kdump.img") else "kdump-config", "reload"])

    def _run(self, command: Sequence[str]) -> None:
        self._report(f"running: {shlex.join(command)}")
        if code := self._runner(command):
            raise EnforcerError(f"{command[0]} has failed with exit code {code}")


@contextlib.contextmanager
def _record_failure(result: RebuildResult, what: str) -> Iterator[None]:
    """Record an error as a failure in the result, so that the other images are still rebuilt."""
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
        elif contents.error and was_on:
            found.append(f"{image.path} cannot be read; if it has the hold, rebuild it with your own tool")
    return found
