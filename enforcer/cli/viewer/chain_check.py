# SPDX-License-Identifier: GPL-2.0-or-later
"""Verify the hash chain through all files of a log (``audit --verify``)."""

from __future__ import annotations

import time
from argparse import Namespace
from dataclasses import replace
from pathlib import Path

from enforcer.audit.log_file import DamagedLogFile, lines, pinned_files
from enforcer.audit.read.log_reader import is_half_compressed, no_records_error
from enforcer.audit.read.parts import checked_lines, parse_record
from enforcer.audit.read.unread import UnreadRange, exit_status
from enforcer.audit.read.verify import ChainVerifier, Verification
from enforcer.audit.rotation import is_rotated
from enforcer.cli.viewer.log_selection import unread_messages
from enforcer.frontend.output import Output
from enforcer.util.errors import EnforcerError, Exit
from enforcer.util.escape import for_terminal
from enforcer.util.plural import counted


def verify_and_print(log: Path, options: Namespace, output: Output) -> int:
    """Verify one log, and return the exit status. Raises EnforcerError."""
    began = time.monotonic()
    chains = ChainVerifier(several=bool(options.file))  # the daemon writes one chain, so another one there is forged
    results, unread = _verify(log, chains)
    broken = not all(found.ok for _, found in results)
    code = Exit.FAILURE if broken else exit_status(unread, found=False)
    if options.json:
        files = [_as_json(file, found) for file, found in results]
        output.json({"schema": 1, "ok": not code, "files": files, "unread": [each.as_json() for each in unread]})
        return code
    for file, found in results:
        name = for_terminal(str(file))
        if found.first_break:
            output.line(f"{name}:{found.first_break.line}: {found.first_break.what}")
        lost = f"{counted(found.lost, 'record')} lost in " if found.lost else ""
        gaps = f", {lost}{counted(found.gaps, 'gap')}" if found.gaps else ""
        output.line(f"{name}: {counted(found.lines, 'line')}, {'unbroken' if found.ok else 'BROKEN'}{gaps}")
    for sentence in unread_messages(unread):
        output.line(for_terminal(sentence, 2048))
    if unread and not broken:
        output.line("cannot verify the chain")
    elif not broken:
        for node, end in (chains.ends or {"": "nothing"}).items():
            whose = f" of {node}" if len(chains.ends) > 1 else ""
            output.line(f"the chain{whose} ends with {end}; checked in {time.monotonic() - began:.1f} s")
    return code


def _verify(log: Path, chains: ChainVerifier) -> tuple[list[tuple[Path, Verification]], list[UnreadRange]]:
    results, unread = list[tuple[Path, Verification]](), list[UnreadRange]()
    end = ""  # of the log's own files: a copy beside them may be older, or another node's
    for file in pinned_files(log):
        own = file == log or is_rotated(log, file)
        try:
            if file == log or any(map(parse_record, lines(file))) or (own and not any(lines(file))):
                found = chains.verify(checked_lines(file) if file == log else lines(file))
                if not found.lines:  # the next line will be chained to the file before
                    found = replace(found, last_digest=end or found.last_digest)
                end = found.last_digest if own or not end else end
                results.append((file, found))
            elif own:
                raise no_records_error(file)
        except EnforcerError as error:
            if file == log and not isinstance(error, DamagedLogFile):
                raise
            if not is_half_compressed(file, error):
                unread.append(UnreadRange.from_error(file, error))
                chains.ends.clear()  # the next file is not to blame
                end = ""
    return results, unread


def _as_json(file: Path, found: Verification) -> dict[str, object]:
    return {
        "file": for_terminal(str(file)),
        "ok": found.ok,
        "lines": found.lines,
        "gaps": found.gaps,
        "lost": found.lost,
        "last_digest": found.last_digest,
        "first_break": {"line": found.first_break.line, "what": found.first_break.what} if found.first_break else None,
    }
