# SPDX-License-Identifier: GPL-2.0-or-later
"""Change the mode of rules from audit to enforce in their file, keeping comments and line ends."""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import reduce
from pathlib import Path
from typing import Any

from enforcer.linux.files import atomic_file
from enforcer.policy.document import parse_bytes
from enforcer.policy.rules import Rule
from enforcer.util.errors import EnforcerError

_AUDIT = re.compile(rb"""(?<=["'])audit(?=["'])""")


def promoted_content(content: bytes, rule: Rule) -> bytes:
    """Return the content of the rule's file with the new mode. Raises EnforcerError.

    A word is the right one if the file reads as wanted once it is replaced. So every form of TOML works.
    """
    document = parse_bytes(content, rule.file)
    tables: Any = document.data.get("rule", [])
    for index, table in enumerate(tables):
        if table.get("id") == rule.id:
            table["mode"] = "enforce"
            before = content.split(b"\n")[: document.line(("rule", index)) - 1]
            for found in _AUDIT.finditer(content, sum(map(len, before)) + len(before)):
                changed = content[: found.start()] + b"enforce" + content[found.end() :]
                if parse_bytes(changed, rule.file).data == document.data:
                    return changed
    raise EnforcerError(f"{rule.file}:{rule.line}: the mode is not found there", hint='write mode = "enforce" by hand')


def all_promoted_content(content: bytes, rules: Sequence[Rule]) -> bytes:
    """Return a file's content with the new mode for many rules.

    It parses the file only twice if each mode has a line of its own.
    """
    if not rules:
        return content
    document = parse_bytes(content, rules[0].file)
    tables: Any = document.data.get("rule", [])
    wanted = {rule.id for rule in rules}
    lines = content.split(b"\n")
    for index, table in enumerate(tables):
        if table.get("id") in wanted:
            table["mode"] = "enforce"
            at = document.line(("rule", index, "mode")) - 1
            lines[at] = _AUDIT.sub(b"enforce", lines[at], count=1)
    changed = b"\n".join(lines)
    return (
        changed
        if parse_bytes(changed, document.file).data == document.data
        else reduce(promoted_content, rules, content)
    )


def promote(rule: Rule) -> None:
    """Change the rule's file. Raises EnforcerError, OSError."""
    replace_file(rule.file, promoted_content(Path(rule.file).read_bytes(), rule))


def replace_file(name: str, content: bytes) -> None:
    """Replace a file in one step, with its owner and permissions. Raises OSError."""
    file = Path(name).resolve()
    status = file.stat()
    atomic_file.write(file, content, mode=status.st_mode & 0o7777, owner=(status.st_uid, status.st_gid), durable=True)
