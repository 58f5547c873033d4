# SPDX-License-Identifier: GPL-2.0-or-later
"""The program ``enforcerd``, which starts the daemon, or takes the gate out of force."""

from __future__ import annotations

from enforcer.util.interrupt import INTERRUPTED, quiet_interrupt

with quiet_interrupt():
    import os
    import sys

    from enforcer import __version__
    from enforcer.linux import switch as linux_switch
    from enforcer.linux.processes import hangup
    from enforcer.util.argparser import Parser, path
    from enforcer.util.errors import BadConfiguration, EnforcerError, Exit, PermissionRefused
    from enforcer.util.escape import for_terminal

TYPE_CHECKING = False  # typing itself would take a third of an interpreter's start
if TYPE_CHECKING:
    from argparse import Namespace
    from collections.abc import Sequence

    from enforcer.daemon.starting import StartProgress
    from enforcer.settings import Settings

_DETACH = "enforcerd --detach"


def parser() -> Parser:
    """Build the argument parser, for ``main`` and for the tests of the manual page."""
    made = Parser(
        prog="enforcerd",
        description="Asks the cluster before anything is mounted on this node.",
        epilog="example: enforcerd --audit-only --no-pin    # watch, refuse nothing, leave nothing behind",
    )
    made.add_argument("--config", type=path, metavar="FILE", help="settings, if not /etc/enforcer/enforcer.toml")
    made.add_argument(
        "--policy",
        type=path,
        action="append",
        metavar="DIR",
        help="policy directory or file, instead of those of the settings",
    )
    made.add_argument("--audit-only", action="store_true", help="only record; refuse nothing")
    made.add_argument("--no-pin", action="store_true", help="do not pin the gate: it ends with this process")
    made.add_argument("--detach", action="store_true", help="detach the gate and exit")
    made.add_argument("--verbose", action="store_true", help="log more")
    made.add_argument("--version", action="version", version=f"enforcerd {__version__}")
    return made


def kernel_switch(cmdline: str) -> str:
    """Return ``off``, ``audit`` or "" from the kernel command line.

    It is the way in from an emergency shell.
    """
    found = [word.partition("=")[2] for word in cmdline.split() if word.startswith("enforcer=")]
    return found[-1] if found and found[-1] in ("off", "audit") else ""


def _detach(loaded_settings: Settings) -> int:
    from pathlib import Path

    from enforcer.daemon.base import lock
    from enforcer.daemon.offline import detaching

    with lock.held(Path(loaded_settings.paths.run_dir)):
        was_loaded = detaching.unload(loaded_settings, _DETACH)
        print("enforcerd: the gate is out of force" if was_loaded else "enforcerd: no gate was in force", flush=True)
        if was_loaded and (unrecorded := detaching.record_detach(loaded_settings, _DETACH)):
            print(f"enforcerd: {for_terminal(unrecorded, 2048)}", flush=True)
        for message in detaching.clean_up(loaded_settings):
            print(f"enforcerd: {for_terminal(message, 2048)}", flush=True)
    return Exit.OK


def _run(options: Namespace) -> int:
    if os.geteuid() != 0:
        raise PermissionRefused(
            "enforcerd must be started by root", hint="sudo enforcerd, or systemctl start enforcerd"
        )
    with quiet_interrupt():
        from enforcer.daemon.starting import watch_start
    with watch_start() as starting:
        return _start(options, starting)


def _start(options: Namespace, starting: StartProgress) -> int:
    with quiet_interrupt():
        from dataclasses import replace
        from pathlib import Path

        from enforcer import settings
    if options.detach:
        return _detach(settings.load_for_repair(options.config, only_if_pinned=True))
    loaded_settings = settings.load_for_start(options.config)
    if options.policy:
        loaded_settings = replace(
            loaded_settings, paths=replace(loaded_settings.paths, policy_dirs=tuple(str(p) for p in options.policy))
        )
    switch = kernel_switch(Path("/proc/cmdline").read_text(errors="replace"))
    if switch == "off":
        print("enforcerd: the kernel command line says enforcer=off, so nothing is enforced")
        return Exit.OK
    if linux_switch.is_off():
        raise BadConfiguration("the gate is switched off on this node", hint="enforcer on")
    with quiet_interrupt():
        from enforcer.daemon.config.policies import load_first_policy
        from enforcer.kernel import prerequisites
        from enforcer.linux.processes import priority
    load_first_policy(loaded_settings, given=bool(options.policy))  # reports its errors on any machine
    prerequisites.require()
    priority.raise_priority("enforcerd")
    with quiet_interrupt():
        import asyncio

        from enforcer.daemon.base import lock
        from enforcer.daemon.base.loop import DaemonLoop
        from enforcer.daemon.signals import serve
        from enforcer.node import no_gate
    with lock.held(Path(loaded_settings.paths.run_dir)):
        starting.notify_keeper(Path(loaded_settings.paths.run_dir))
        no_gate.await_helper(Path(loaded_settings.paths.run_dir))

        def ready() -> None:
            starting.stop()
            no_gate.clear_flags(Path(loaded_settings.paths.run_dir))

        audit_only = options.audit_only or switch == "audit"
        pinned = not options.no_pin
        given = bool(options.policy)
        with asyncio.Runner(loop_factory=DaemonLoop) as runner:
            runner.run(serve(loaded_settings, pinned=pinned, audit_only=audit_only, ready=ready, policy_given=given))
    return Exit.OK


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the daemon, and return the exit code.

    If a thread that never ends would keep the process alive, the process exits here.
    """
    hangup.start_recording()
    code = _main(arguments)
    import threading  # logging has loaded it by now

    if threading.active_count() > 1:
        sys.stdout.flush()
        os._exit(code)
    return code


def _main(arguments: Sequence[str] | None) -> int:
    with quiet_interrupt():
        options = parser().parse_args(arguments)
        import logging

        from enforcer.linux.files import disk_space
    logging.basicConfig(
        level=logging.DEBUG if options.verbose else logging.INFO,
        format="enforcerd: %(message)s",
        stream=sys.stderr,
    )
    disk_space.install_log_filter()
    try:
        return int(_run(options))
    except EnforcerError as error:
        for line in error.for_journal().splitlines():
            sys.stderr.write(f"enforcerd: {for_terminal(line, 2048)}\n")
        if error.hint:
            sys.stderr.write(f"  hint: {for_terminal(error.hint, 2048)}\n")
        verifier = getattr(error, "log", "")
        if verifier and options.verbose:
            sys.stderr.write(verifier)
        return int(error.exit_code)
    except ImportError as error:
        sys.stderr.write(f"enforcerd: {for_terminal(str(error), 2048)}\n  hint: install mount-enforcer again\n")
        return int(Exit.NOT_INSTALLED)
    except OSError as error:
        sys.stderr.write(f"enforcerd: {for_terminal(str(error), 2048)}\n")
        disk_space.wait_for_space_in_unit(error)
        return int(Exit.FAILURE)
    except KeyboardInterrupt:
        return INTERRUPTED


if __name__ == "__main__":
    sys.exit(main())
