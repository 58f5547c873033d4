# SPDX-License-Identifier: GPL-2.0-or-later
"""Completions of ``enforcer`` for bash, zsh and fish, made from its parser.

Each script walks the words before the cursor to find the verb and its action. It offers their options after a dash,
otherwise the next verb or action, otherwise files.
"""

from __future__ import annotations

from collections.abc import Iterator

from enforcer.cli.arguments import parser
from enforcer.util.argparser import Parser

_WALK = """\
_enforcer_words() {{
    case $1 in
{cases}
    *) return 1 ;;
    esac
}}
"""
_BASH = """\
_enforcer() {
    local at=enforcer word next flags now=${COMP_WORDS[COMP_CWORD]}
    for word in "${COMP_WORDS[@]:1:COMP_CWORD-1}"; do _enforcer_words "$at $word" && at="$at $word"; done
    _enforcer_words "$at"
    [[ $now == -* ]] && next=$flags
    mapfile -t COMPREPLY < <(compgen -W "$next" -- "$now")
}
complete -o default -F _enforcer enforcer
"""
_ZSH = """\
local at=enforcer word next flags
for word in ${words[2,CURRENT-1]}; do _enforcer_words "$at $word" && at="$at $word"; done
_enforcer_words "$at"
[[ $words[CURRENT] == -* ]] && next=$flags
compadd -- ${=next} || _files
"""
_FISH = """\
function __enforcer_at
    set -l at enforcer
    for word in (commandline -opc)[2..]
        contains -- "$at $word" {places}; and set at "$at $word"
    end
    test "$at" = $argv[1]
end
"""


def _subcommands(at: str, command: Parser) -> Iterator[tuple[str, list[str], list[str]]]:
    """Yield each verb and action with the words that may follow it, and its options."""
    yield at, list(command.verbs), [flag for flag in command.options if flag.startswith("--")]
    for name, subcommand in command.verbs.items():
        yield from _subcommands(f"{at} {name}", subcommand)


def scripts() -> dict[str, str]:
    """Return the scripts, by the path at which each shell finds them."""
    places = list(_subcommands("enforcer", parser()))
    cases = (f"    '{at}') next='{' '.join(words)}' flags='{' '.join(flags)}' ;;" for at, words, flags in places)
    walk = _WALK.format(cases="\n".join(cases))
    fish = _FISH.format(places=" ".join(f"'{at}'" for at, _, _ in places))
    for at, words, flags in places:
        begin = f"complete -c enforcer -n '__enforcer_at \"{at}\"'"
        fish += f"{begin} -f -a '{' '.join(words)}'\n" if words else ""
        fish += "".join(f"{begin} -l {flag[2:]}\n" for flag in flags)
    return {
        "/usr/share/bash-completion/completions/enforcer": walk + _BASH,
        "/usr/share/zsh/vendor-completions/_enforcer": "#compdef enforcer\n" + walk + _ZSH,
        "/usr/share/fish/vendor_completions.d/enforcer.fish": fish,
    }
