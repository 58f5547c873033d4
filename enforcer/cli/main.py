# SPDX-License-Identifier: GPL-2.0-or-later
"""The entry point of the ``enforcer`` command.

An expected failure is one sentence and one hint, and its exit code tells scripts what kind it was; a traceback is for
those who ask for it. Only the module of the verb that was typed is loaded, and it imports what it stands on (rich, the
policy, the kernel part) when it runs, so ``explain`` works on a machine where the rest is broken.
"""

from __future__ import annotations

from enforcer.util.interrupt import INTERRUPTED, quiet_interrupt

with quiet_interrupt():
    import errno
    import gc
    import importlib
    import os
    import sys

    from enforcer.cli.arguments import parser
    from enforcer.util.argparser import PIPE_CLOSED, STDOUT, flush_or_drop
    from enforcer.util.errors import REPORT_IT, EnforcerError, PermissionRefused

TYPE_CHECKING = False  # typing itself would take a third of an interpreter's start
if TYPE_CHECKING:
    from collections.abc import Sequence
    from typing import TextIO

    from enforcer.cli.commands import Verb

_GC_THRESHOLD = 100_000  # new objects; imports and batches of records make many, but no garbage
_HINTS = {
    errno.ENOSPC: "make room on that filesystem; df -h and df -i show which is full",
    errno.EDQUOT: "make room, or raise the quota",
    errno.EROFS: "write to another place, or mount that filesystem writable",
    errno.EIO: "dmesg shows which disk fails",
}


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one verb, and return the exit code.

    Without ``arguments``, the verb is all that this process does.
    """
    if arguments is not None:
        return _run(arguments)
    gc.set_threshold(_GC_THRESHOLD)
    code = _run(sys.argv[1:])
    gc.freeze()  # or Python's exit would search all modules for garbage
    return code


def _run(arguments: Sequence[str]) -> int:
    if sys.stdout is None:  # closed by the caller; each write to this stand-in fails with EBADF
        sys.stdout = os.fdopen(os.open(os.devnull, os.O_RDONLY), "w")
    debug = False
    try:
        with quiet_interrupt():
            options = parser(*arguments[:1]).parse_args(arguments)
            debug = bool(getattr(options, "debug", False))
            if "socket" not in options and options.verb != "version":
                from enforcer.frontend.paths import control_socket

                options.socket = control_socket(getattr(options, "config", None))
            from enforcer.frontend.output import Output

            verb: Verb = importlib.import_module(f"enforcer.cli.commands.{options.verb}")
        code = verb.run(options, Output())
        sys.stdout.flush()
    except KeyboardInterrupt:
        flush_or_drop(sys.stdout)
        return INTERRUPTED
    except BrokenPipeError:
        flush_or_drop(sys.stdout)
        return PIPE_CLOSED
    except Exception as error:
        if debug and not isinstance(error, EnforcerError | OSError):
            raise
        return _report_failure(
            _as_enforcer_error(error, output_failed=flush_or_drop(sys.stdout) is not None), debug=debug
        )
    return int(code)


def _as_enforcer_error(error: Exception, *, output_failed: bool) -> EnforcerError:
    """Convert any exception into an error with a message.

    An error of a system call is no bug. ``output_failed`` means that the output cannot be written.
    """
    if isinstance(error, EnforcerError):
        return error
    if not isinstance(error, OSError) or not error.errno:
        return EnforcerError(
            f"internal error: {type(error).__name__}: {error}",
            hint=f"the same command with --debug shows where; {REPORT_IT}",
        )
    named = os.fsdecode(error.filename) if isinstance(error.filename, str | bytes | os.PathLike) else ""
    message = ": ".join(filter(None, (named or STDOUT * output_failed, error.strerror)))
    if isinstance(error, PermissionError):
        return PermissionRefused(message, hint="check the permissions, or become root")
    return EnforcerError(message, hint=_HINTS.get(error.errno, ""))


def _report_failure(error: EnforcerError, *, debug: bool) -> int:
    """Print the error and return the exit code, even if standard error is full or closed, too."""
    try:
        if debug:
            import traceback

            traceback.print_exc()
        if sys.stderr is not None:
            print_error(error, sys.stderr)
    except OSError:
        flush_or_drop(sys.stderr)
    return int(error.exit_code)


def print_error(error: EnforcerError, stream: TextIO) -> None:
    """Print an error as one sentence and one hint. Only lists of errors have more lines."""
    from enforcer.frontend.advice import hint_lines
    from enforcer.util.escape import for_terminal

    for line in str(error).splitlines() or [type(error).__name__]:
        stream.write(f"enforcer: {for_terminal(line, 2048)}\n")
    for line in hint_lines(error.hint):
        stream.write(f"  {for_terminal(line, 2048)}\n")


if __name__ == "__main__":
    sys.exit(main())
