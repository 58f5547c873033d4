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
from enforcer.boot.check import check
from enforcer.boot.fstab import note, tables
from enforcer.boot.fstab.links import Links
from enforcer.boot.fstab.tables import Line
from enforcer.boot.pools import Importing, Pool, pool_name
from enforcer.boot.stack import Stack
from enforcer.boot.systemd import Systemd
from enforcer.boot.waiting import Waiting
from enforcer.cli.main import complain
from enforcer.frontend.control_client import Client
from enforcer.frontend.output import Output
from enforcer.frontend.paths import control_socket
from enforcer.linux import mountinfo
from enforcer.util.errors import EnforcerError, Exit
from enforcer.util.escape import for_terminal
from enforcer.util.interrupt import INTERRUPTED


def _links() -> Links:
    return Links(Path("/"), enters_mounts=True)


def _find(name: str, lines: Sequence[Line]) -> Line:
    """Find the line of a mount point, or else of a device. Raises EnforcerError."""
    target = _links().resolve(name)
    found = [line for line in lines if line.target == (name if line.unlocks else target)]
    found = found or [line for line in lines if line.device == name]
    if not found:
        raise EnforcerError(f"{name} is not in fstab or crypttab", hint="systemctl daemon-reload")
    return found[0]


def _run_for_pool(verb: str, instance: str, client: Client, systemd: Systemd) -> int:
    output = Output()
    pool = Pool(pool_name(instance), output)
    if verb == "import-pool":
        Importing(pool, client, systemd, output).run()
    else:
        pool.export()
    return Exit.OK


def _refuse_if_managed(line: Line, client: Client, root: Path) -> None:
    """Keep a boot from a disk of Pacemaker, although a service requires it, or the resource is newer than the note."""
    client.ask("note-lines")
    if (noted := note.read(root)) and noted.disks.get(line.disk) == note.MANAGED:
        said = f"{for_terminal(line.target)} is not started at boot, because Pacemaker manages its disk"
        raise EnforcerError(said, hint="crm_mon -1")


def _start_by_hand(line: Line, stack: Stack, waiting: Waiting) -> None:
    """Start the held layers of a line, if it has any. A person waits, so a store that is away is an error."""
    if stack.is_known():
        if why := waiting.outlook().get("waits_for"):
            raise EnforcerError(for_terminal(f"{line.target} needs {why}", 1024), hint="enforcer status")
        stack.start()
        waiting.give_up()


def run(arguments: Sequence[str], written: Sequence[Line], client: Client, systemd: Systemd, root: Path) -> int:
    """``written``: the lines of fstab and crypttab. Returns the exit status.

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
    line, output = _find(os.fsdecode(bytes.fromhex(name)) if verb == "check" else name, lines), Output()
    if any(mount.target == os.fsencode(line.target) and mount.fstype != b"autofs" for mount in mountinfo.read()):
        return Exit.OK  # each unit that requires the mount starts these units again
    is_leased = noted is None or noted.disks.get(line.disk, note.LOCAL) != note.LOCAL
    may_be_local = not is_leased and not any(each.ours for each in written if each.place == line.place)
    may_follow_manager = bool(noted and noted.pacemaker and line.target not in noted.needed)
    for_manager = may_follow_manager and verb == "prepare" and systemd.is_booting()
    waiting = Waiting(line, lines, client, systemd, output, for_manager=for_manager, may_be_local=may_be_local)
    stack = Stack(line, lines, client, waiting, output)
    status: int = Exit.FAILURE
    try:
        if verb == "check":
            status = check(line, device[0], waiting, systemd, output)
        elif verb == "stack":  # the caller has run the steps
            _start_by_hand(line, stack, waiting)
            status = Exit.OK
        else:
            waiting.give_up()  # the daemon may remember an earlier start
            if tables.trouble(line, lines, sys.prefix):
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
            waiting.give_up()
    return status


def main(arguments: Sequence[str]) -> int:
    """Returns the exit status."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)
    try:
        lines = [*tables.read(resolve=_links().resolve), *tables.read_crypttab()]
        return run(arguments, lines, Client(control_socket()), Systemd(), Path("/"))
    except KeyboardInterrupt:
        return INTERRUPTED
    except OSError as error:
        complain(EnforcerError(str(error)), sys.stderr)
        return Exit.FAILURE
    except EnforcerError as error:
        complain(error, sys.stderr)
        return error.exit_code


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
