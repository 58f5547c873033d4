# SPDX-License-Identifier: GPL-2.0-or-later
"""``enforcer-revoker`` keeps the promise of a cut when neither keeper nor daemon can.

It is a process of its own, so that it acts when the others hang, are stopped or dead: it needs them only for the files
that they have left. It is locked into memory, speaks to no network, and holds nothing of a filesystem open. What it
needs for the worst case, /proc/sysrq-trigger, is opened at the start; without it no promise is made.
"""

from __future__ import annotations

from enforcer.util.interrupt import quiet_interrupt

with quiet_interrupt():
    import os
    import sys

    from enforcer.linux.processes import hangup
    from enforcer.node import single_instance
    from enforcer.util.argparser import Parser, path
    from enforcer.util.errors import BadConfiguration

TYPE_CHECKING = False  # typing itself would take a third of an interpreter's start
if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

NAME = "enforcer-revoker"
SYSRQ, KMSG = "/proc/sysrq-trigger", "/dev/kmsg"


def parser() -> Parser:
    """The command line, for ``main`` and for the tests of the manual page."""
    made = Parser(
        prog=NAME,
        description="Cuts this node off its leased devices when its session is lost.",
        epilog="example: enforcer-revoker --config /etc/enforcer/enforcer.toml",
    )
    made.add_argument("--config", type=path, metavar="FILE", help="settings, if not /etc/enforcer/enforcer.toml")
    return made


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the revoker, and return the exit code."""
    hangup.start_recording()
    with quiet_interrupt():
        options = parser().parse_args(arguments)
    return single_instance.run(NAME, lambda: _serve(options.config))


def _serve(config: Path | None) -> None:
    with quiet_interrupt():
        from pathlib import Path

        from enforcer import settings
        from enforcer.revoker.serving import serve

    run_dir = Path(settings.load_for_start(config, fencing=False).paths.run_dir)
    run_dir.mkdir(parents=True, exist_ok=True, mode=0o755)
    single_instance.lock(NAME, run_dir / "revoker.lock")
    serve(run_dir, *(_open_for_writing(path) for path in (SYSRQ, KMSG)))


def _open_for_writing(path: str) -> int:
    """Open a file of the kernel for writing.

    Raises BadConfiguration if this kernel has no such file: then the unit is not started again. Any other OSError may
    be transient, and what an earlier run has promised must still be kept.
    """
    try:
        return os.open(path, os.O_WRONLY | os.O_CLOEXEC)
    except FileNotFoundError as error:
        why = f"without {path} no cut can be promised: {error.strerror}"
        hint = "boot a kernel with CONFIG_MAGIC_SYSRQ; or remove cut from [lost], and disable enforcer-revoker"
        raise BadConfiguration(why, hint=hint) from None


if __name__ == "__main__":
    sys.exit(main())
