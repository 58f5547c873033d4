# SPDX-License-Identifier: GPL-2.0-or-later
"""The state files that keeper, daemon and revoker share in the run directory.

=================  ==========  =====================================================================================
``deadline.json``  keeper      from when on this node must be silent, and how long the cut may take
``promised.json``  enforcerd   the devices of all leases that promise a cut, the names of those that promise a reset
``revoker.json``   revoker     that it is at work, and what it has cut
``named.json``     enforcerd   the named leases, and the control groups of their commands (named_lease_file.py)
``removed/``       revoker     how to bring back what it has taken away; enforcerd deletes these (removals.py)
``starting.json``  enforcerd   that it is not ready yet, and when its start last made progress
=================  ==========  =====================================================================================

Each is written whole and renamed, so a reader has the one or the other; a writer that is stopped or dead leaves its
last word. All times are CLOCK_BOOTTIME, nanoseconds. Nothing here needs the gate or the daemon to be there.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass
from functools import lru_cache
from pathlib import Path

from enforcer.linux.files import atomic_file, reserve
from enforcer.linux.files.small_file import content
from enforcer.util.clock import boot_ns

log = logging.getLogger(__name__)
DEADLINE, PROMISED, REVOKER = "deadline.json", "promised.json", "revoker.json"
STARTING = "starting.json"
HEARTBEAT_NS = 200_000_000  # how often the revoker gives a sign of life
DEAD_NS = 2_000_000_000  # after which it counts as dead or hung


@dataclass(frozen=True, slots=True)
class KeeperDeadline:
    """The deadline that the keeper publishes. ``stop_ns`` is 0 if the session is lost already."""

    stop_ns: int
    cut_s: float
    watchdog_s: float
    renewed_ns: int


@dataclass(frozen=True, slots=True)
class Promise:
    """One device that may be written to under a lease that promises a cut."""

    dev: str  # "8:1"
    name: str
    resources: tuple[str, ...]
    lowest: tuple[str, ...]  # names of the disks and multipath maps below, as sda, nvme0n1, dm-3


@dataclass(frozen=True, slots=True)
class RevokerHeartbeat:
    """The status that the revoker publishes.

    ``failed``: why the cut could not be confirmed; the watchdog must not be fed any more. ``unable``: why it could not
    be, if it had to be now; nothing more is promised.
    """

    beat_ns: int
    pid: int
    cut: tuple[str, ...] = ()  # disks that are cut off
    cut_ns: int = 0  # when that was confirmed
    failed: str = ""
    unable: str = ""
    ends_groups: bool = False  # it ends the commands of leases, too (named_lease_file.py); an older one does not
    removes: bool = False  # it cuts multipath maps and NVMe, too; an older one would reset the machine for them

    def is_silent(self, now_ns: int) -> bool:
        """Return True if the revoker is dead or hung."""
        return now_ns - self.beat_ns > DEAD_NS

    def problem(self, now_ns: int) -> str:
        """Return why the revoker cannot be relied upon, or ""."""
        if self.is_silent(now_ns):
            return (
                f"enforcer-revoker (pid {self.pid}) has given no sign of life for {(now_ns - self.beat_ns) / 1e9:.1f} s"
            )
        if self.failed:
            return f"enforcer-revoker could not cut: {self.failed}"
        return f"enforcer-revoker cannot cut: {self.unable}" if self.unable else ""


def write(path: Path, body: object) -> None:
    """Replace a file as a whole. Raises OSError."""
    atomic_file.write(path, json.dumps(body) + "\n")


def _write_with_spare(path: Path, body: object) -> None:
    """Replace a file whose age counts, using spare space if needed.

    A full /run must not cost a healthy node its disks. Raises OSError.
    """
    if full := atomic_file.write_with_spare(path, json.dumps(body) + "\n"):
        log.error("the run directory is full, and only the room kept in reserve is left: %s", full)


def write_deadline(run_dir: Path, stop_ns: int, *, cut_s: float, watchdog_s: float) -> None:
    """Publish the deadline after a renewal.

    Raises OSError: then the previous one stays, which is earlier.
    """
    _write_with_spare(run_dir / DEADLINE, asdict(KeeperDeadline(stop_ns, cut_s, watchdog_s, boot_ns())))


def read_deadline(run_dir: Path) -> KeeperDeadline | None:
    """Read the keeper's last deadline; None if it never wrote one. Raises ValueError, OSError."""
    try:
        body = json.loads((run_dir / DEADLINE).read_text())
        return KeeperDeadline(
            int(body["stop_ns"]), float(body["cut_s"]), float(body["watchdog_s"]), int(body["renewed_ns"])
        )
    except FileNotFoundError:
        return None
    except (KeyError, TypeError) as error:
        raise ValueError(f"{run_dir / DEADLINE} is damaged: {error!r}") from None


def write_promises(run_dir: Path, promises: tuple[Promise, ...], resets: tuple[str, ...] = ()) -> None:
    """Publish the promises, before anything may be written under them.

    ``resets`` are the resources whose leases promise the watchdog's reset, and that may be in use. Raises OSError.
    """
    write_promise_texts(run_dir, map(promise_text, promises), resets)


def withdraw_promises(run_dir: Path) -> None:
    """Withdraw all promises. That needs no space, because the file only gets shorter. Raises OSError."""
    try:
        write_promises(run_dir, ())
    except OSError as error:
        if error.errno not in reserve.FULL:
            raise
        # Not removed: the revoker would go on with what it has read last.
        with contextlib.suppress(FileNotFoundError), (run_dir / PROMISED).open("r+b") as file:
            file.write(b'{"promised": []}'.ljust(os.fstat(file.fileno()).st_size))


def promise_text(promise: Promise) -> str:
    """Return a promise as it is written in the file."""
    return json.dumps(
        {"dev": promise.dev, "name": promise.name, "resources": promise.resources, "lowest": promise.lowest}
    )


def write_promise_texts(
    run_dir: Path,
    texts: Iterable[str],
    resets: tuple[str, ...],
    armed: Mapping[str, str] | None = None,
    *,
    held: bool = False,
) -> None:
    """Publish promises that are already formatted, for a caller that caches hundreds. Raises OSError.

    ``held``: some lease promises a cut or a reset, if only one that is being granted or released.
    """
    rest = f'"resets": {json.dumps(resets)}' + (f', "armed": {json.dumps(armed)}' if armed else "")
    rest += ', "held": true' if held else ""
    atomic_file.write(run_dir / PROMISED, f'{{"promised": [{", ".join(texts)}], {rest}}}\n')


def _read_held(run_dir: Path) -> bool:
    """Read the flag ``held`` of :func:`write_promise_texts`. Raises ValueError, OSError."""
    try:
        return "held" in json.loads((run_dir / PROMISED).read_text())
    except FileNotFoundError:
        return False


def read_armed(run_dir: Path) -> dict[str, str]:
    """Read the resources in use whose grant may still reach the store, each with its guarantee.

    Raises ValueError, OSError.
    """
    try:
        return dict(json.loads((run_dir / PROMISED).read_text()).get("armed", {}).items())
    except FileNotFoundError:
        return {}
    except AttributeError as error:
        raise ValueError(f"{run_dir / PROMISED} is damaged: {error!r}") from None


def read_resets(run_dir: Path) -> tuple[str, ...]:
    """Read the resources for which the watchdog was promised. Raises ValueError, OSError."""
    try:
        return tuple(map(str, json.loads((run_dir / PROMISED).read_text()).get("resets", ())))
    except FileNotFoundError:
        return ()
    except (AttributeError, TypeError) as error:
        raise ValueError(f"{run_dir / PROMISED} is damaged: {error!r}") from None


def read_promises(run_dir: Path) -> tuple[Promise, ...]:
    """Read the published promises. Raises ValueError, OSError."""
    try:
        body = json.loads((run_dir / PROMISED).read_text())["promised"]
        return tuple(_promise(b["dev"], b["name"], tuple(b["resources"]), tuple(b["lowest"])) for b in body)
    except FileNotFoundError:
        return ()
    except (KeyError, TypeError) as error:
        raise ValueError(f"{run_dir / PROMISED} is damaged: {error!r}") from None


@lru_cache(maxsize=1024)  # the revoker reads all promises again for each new one
def _promise(dev: object, name: object, resources: tuple[object, ...], lowest: tuple[object, ...]) -> Promise:
    return Promise(str(dev), str(name), tuple(map(str, resources)), tuple(map(str, lowest)))


def write_heartbeat(run_dir: Path, beat: RevokerHeartbeat) -> None:
    """Publish the revoker's heartbeat. Raises OSError."""
    _write_with_spare(run_dir / REVOKER, asdict(beat))


def read_heartbeat(run_dir: Path) -> RevokerHeartbeat | None:
    """Read the revoker's last heartbeat; None if there is none, or it cannot be read."""
    try:
        body = json.loads(content(f"{run_dir}/{REVOKER}"))
        cut, at, failed = tuple(map(str, body["cut"])), int(body["cut_ns"]), str(body["failed"])
        unable, ends_groups = str(body.get("unable", "")), body.get("ends_groups") is True
        removes = body.get("removes") is True
        return RevokerHeartbeat(int(body["beat_ns"]), int(body["pid"]), cut, at, failed, unable, ends_groups, removes)
    except (OSError, ValueError, KeyError, TypeError):
        return None


def write_starting(run_dir: Path, progress_ns: int) -> None:
    """Publish for the keeper when this daemon's start last made progress. Raises OSError."""
    write(run_dir / STARTING, {"pid": os.getpid(), "progress_ns": progress_ns})


def read_starting(run_dir: Path, pid: int) -> int | None:
    """Read when that daemon's start last made progress; None unless it reports that it is starting."""
    try:
        body = json.loads((run_dir / STARTING).read_text())
        return int(body["progress_ns"]) if body["pid"] == pid else None
    except (OSError, ValueError, KeyError, TypeError):
        return None


def revoker_problem(run_dir: Path, *, commands: bool = False) -> str:
    """Return why no cut can be promised now, or "" if the revoker is seen to work.

    ``commands``: it has to end the command of a lease.
    """
    beat = read_heartbeat(run_dir)
    if beat is None:
        return "enforcer-revoker is not running"
    if commands and not beat.ends_groups:
        return "enforcer-revoker is of an older version, and ends no commands"
    return beat.problem(boot_ns())
