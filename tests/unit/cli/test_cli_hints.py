# SPDX-License-Identifier: GPL-2.0-or-later
"""The parser accepts the commands that messages and hints tell people to type."""

from __future__ import annotations

import ast
import re

from cli_samples import ROOT

from enforcer.cli.arguments import VERBS
from enforcer.cli.main import parser

COMMAND = re.compile(rf"(?<![\w/.-])enforcer ((?:{'|'.join(VERBS)})(?![\w:])[^;,\"\n&>#|()]*)")


def texts(node):
    """Yield the strings of a module but its docstrings, with " 1" for each value that is filled in."""
    if isinstance(node, ast.JoinedStr):
        yield "".join(each.value if isinstance(each, ast.Constant) else " 1" for each in node.values)
    elif isinstance(node, ast.Constant):
        yield str(node.value)
    elif not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)):
        for child in ast.iter_child_nodes(node):
            yield from texts(child)


def test_each_verb_action_and_option_in_a_message_exists(capsys):
    top = parser()

    def accepts(words):
        try:
            top.parse_args(words)
        except SystemExit as end:
            return not end.code or "arguments are required" in capsys.readouterr().err
        return True

    def is_right(command):
        """Whether it is accepted up to some word behind its last option, for a sentence may go on."""
        words = command.split()
        least = max((at + 1 for at, word in enumerate(words) if word.startswith("-")), default=1)
        if words[0] in ("fence", "lease", "node", "policy", "config", "store", "veto", "sanlock"):
            least = max(least, min(2, len(words)))  # the action
        return any(accepts(words[:end]) for end in range(least, len(words) + 1))

    said = (text for file in (ROOT / "enforcer").rglob("*.py") for text in texts(ast.parse(file.read_text())))
    commands = {command for text in said for command in COMMAND.findall(text)}
    assert len(commands) > 50 and [each for each in sorted(commands) if not is_right(each)] == []
    assert not any(map(is_right, ("who --all", "policy list", "audit --effect denied")))
