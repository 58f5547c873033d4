# SPDX-License-Identifier: GPL-2.0-or-later
"""The commands that units run as ``python3 -m enforcer.boot.main``.

They are ``prepare DIRECTORY``, ``stack DIRECTORY``, ``check HEX DEVICE``, ``import-pool POOL``,
``export-pool POOL`` and ``pacemaker start|stop``. ``HEX`` is the mount point in hexadecimal digits, which no unit file
can misread.
"""

from __future__ import annotations

import io
import os
import signal
import sys
from collections.abc import Sequence
from pathlib import Path

from enforcer.boot import pacemaker
from enforcer.boot.fsck import run_fsck
from enforcer.boot.fstab import note, tables
from enforcer.boot.fstab.links import LinkResolver
from enforcer.boot.fstab.tables import BootLine
from enforcer.boot.pools import BootPool, PoolImporter, pool_name
from enforcer.boot.stack import StackStarter
from enforcer.boot.systemd import BootSystemd
from enforcer.boot.waiting import LineWaiter
from enforcer.cli.main import print_error
from enforcer.frontend.control_client import ControlClient
from enforcer.frontend.output import Output
from enforcer.frontend.paths import control_socket
from enforcer.linux import mountinfo
from enforcer.util.errors import EnforcerError, Exit
from enforcer.util.escape import for_terminal
from enforcer.util.interrupt import INTERRUPTED


def _links() -> LinkResolver:
    return LinkResolver(Path("/"), enters_mounts=True)


def _find_line(name: str, lines: Sequence[BootLine]) -> BootLine:
    """Find the line of a mount point, or else of a device. Raises EnforcerError."""
    target = _links().resolve(name)
    found = [line for line in lines if line.target == (name if line.unlocks else target)]
    found = found or [line for line in lines if line.device == name]
    if not found:
        raise EnforcerError(f"{name} is not in fstab or crypttab", hint="systemctl daemon-reload")
    return found[0]


def _run_for_pool(verb: str, instance: str, client: ControlClient, systemd: BootSystemd) -> int:
    output = Output()
    pool = BootPool(pool_name(instance), output)
    if verb == "import-pool":
        PoolImporter(pool, client, systemd, output).run()
    else:
        pool.export()
    return Exit.OK


def _refuse_if_managed(line: BootLine, client: ControlClient, root: Path) -> None:
    """Refuse to start a disk of Pacemaker at boot.

    A service may require it, or the resource may be newer than the note.
    """
    client.ask("note-lines")
    if (noted := note.read(root)) and noted.disks.get(line.disk) == note.MANAGED:
        message = f"{for_terminal(line.target)} is not started at boot, because Pacemaker manages its disk"
        raise EnforcerError(message, hint="crm_mon -1")


def _start_by_hand(line: BootLine, stack: StackStarter, waiting: LineWaiter) -> None:
    """Start the held layers of a line, if it has any. A person waits, so a store that is away is an error."""
    if stack.has_layers():
        if why := waiting.outlook().get("waits_for"):
            raise EnforcerError(for_terminal(f"{line.target} needs {why}", 1024), hint="enforcer status")
        stack.start()
        waiting.undo_steps()


def run(
    arguments: Sequence[str], written: Sequence[BootLine], client: ControlClient, systemd: BootSystemd, root: Path
) -> int:
    """Run one command, and return the exit status.

    ``written`` are the lines of fstab and crypttab.

    Raises EnforcerError, OSError, KeyboardInterrupt.
    """
    verb, name, *device = arguments
    if verb == "pacemaker":
        if name == "start":
            pacemaker.before_start(client, systemd, Output())
        else:
            pacemaker.after_stop(systemd)
        return Exit.OK
    if verb in ("import-pool", "export-pool"):
        return _run_for_pool(verb, name, client, systemd)
    noted = note.read(root)
    lines = [*note.adopt(written, noted, sys.prefix), *note.unit_lines(noted)]
    line, output = _find_line(os.fsdecode(bytes.fromhex(name)) if verb == "check" else name, lines), Output()
    if any(mount.target == os.fsencode(line.target) and mount.fstype != b"autofs" for mount in mountinfo.read()):
        return Exit.OK  # each unit that requires the mount starts these units again
    is_leased = noted is None or noted.disks.get(line.disk, note.LOCAL) != note.LOCAL
    may_be_local = not is_leased and not any(each.asks_for_gate for each in written if each.location == line.location)
    may_follow_manager = bool(noted and noted.pacemaker and line.target not in noted.needed)
    for_manager = may_follow_manager and verb == "prepare" and systemd.is_booting()
    waiting = LineWaiter(line, lines, client, systemd, output, for_manager=for_manager, may_be_local=may_be_local)
    stack = StackStarter(line, lines, client, waiting, output)
    status: int = Exit.FAILURE
    try:
        if verb == "check":
            status = run_fsck(line, device[0], waiting, systemd, output)
        elif verb == "stack":  # the caller has run the steps
            _start_by_hand(line, stack, waiting)
            status = Exit.OK
        else:
            waiting.undo_steps()  # the daemon may remember an earlier start
            if tables.problem(line, lines, sys.prefix):
                waiting.run_steps()  # the network may be waiting for this mount
            else:
                # The rule's steps come first, because they may bring the disks. But one may need a held layer.
                waiting.until_ready_with_retries(stack.try_now)
                if waiting.came_before_manager:  # so it is not Pacemaker that asks
                    _refuse_if_managed(line, client, root)
                if waiting.has_daemon:
                    stack.start()
            status = Exit.OK
    finally:
        if status:
            waiting.undo_steps()
    return status


def main(arguments: Sequence[str]) -> int:
    """Run the command of a unit, and return the exit status."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)
    try:
        lines = [*tables.read(resolve=_links().resolve), *tables.read_crypttab()]
        return run(arguments, lines, ControlClient(control_socket()), BootSystemd(), Path("/"))
    except KeyboardInterrupt:
        return INTERRUPTED
    except OSError as error:
        print_error(EnforcerError(str(error)), sys.stderr)
        return Exit.FAILURE
    except EnforcerError as error:
        print_error(error, sys.stderr)
        return error.exit_code


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
