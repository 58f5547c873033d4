# SPDX-License-Identifier: GPL-2.0-or-later
"""Shorten the names of nodes, devices, rules and programs so that no two look alike."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence

from enforcer.cli.viewer.fit import fitted, width_of
from enforcer.util.escape import ELLIPSIS


class ShortNames:
    """Shortens the names of one output. ``hosts`` means that they may end in a domain.

    Names may come in batches. A short form that was once given to a name is never given to another, and a batch costs
    the same however many came before it.
    """

    def __init__(self, *, hosts: bool = False) -> None:
        self._hosts = hosts
        self._owners: dict[str, str] = {}  # by text that was shown
        self._given = defaultdict[int, dict[str, str]](dict)  # by width and name

    def within(self, width: int, names: Iterable[str]) -> dict[str, str]:
        """Return what to show for each name. It is wider than ``width`` if the name cannot be told apart in less."""
        whole = {name: name for name in names}
        self._owners |= whole  # so a whole name is always free to fall back on
        given = self._given[width]
        new = [name for name in whole if name not in given or self._owners[given[name]] != name]
        short = self._shortened(new, width)
        if rivals := {owner for name, text in short.items() if (owner := self._owners.get(text, name)) != name}:
            short = self._shortened(sorted({*new, *rivals}), width)
        for name, text in short.items():
            given[name] = text if self._owners.setdefault(text, name) == name else name
        return {name: given[name] for name in whole}

    def _shortened(self, names: Sequence[str], width: int) -> dict[str, str]:
        """Drop domains, then the middle. Names that would then look alike keep the part in which they differ."""
        width = max(width, 1)
        texts = _without_domains(names, width) if self._hosts else names
        alike = defaultdict[str, dict[str, str]](dict)
        for name, text in zip(names, texts, strict=True):
            alike[_cut(text, width)][name] = text
        found: dict[str, str] = {}
        for cut, group in alike.items():
            found |= zip(group, _differences([*group.values()], width) if len(group) > 1 else [cut], strict=True)
        return found


def _fit(texts: Iterable[str], width: int) -> bool:
    return all(width_of(text) <= width for text in texts)


def _distinct(texts: Collection[str]) -> bool:
    return len(set(texts)) == len(texts)


def _shared(sequences: Sequence[Sequence[str]]) -> int:
    """Count the items with which all sequences begin."""
    columns = zip(*sequences, strict=False)
    return next((at for at, each in enumerate(columns) if len(set(each)) > 1), min(map(len, sequences), default=0))


def _unpadded(text: str) -> str:
    """Remove the blanks that stand for half a wide character."""
    return text.replace(f" {ELLIPSIS}", ELLIPSIS).replace(f"{ELLIPSIS} ", ELLIPSIS)


def _cut(text: str, width: int) -> str:
    return text if width_of(text) <= width else _unpadded(fitted(text, width))


def _split_host(name: str) -> tuple[str, list[str]]:
    """Return the host, and the parts of its domain from last to first. An IP address has no domain."""
    host, *domain = name.split(".")
    if not host or not domain or domain[-1].isdigit() or ":" in name:
        return name, []
    return host, domain[::-1]


def _without_domains(names: Sequence[str], width: int) -> Sequence[str]:
    """Drop the common domain if the names do not fit. If that is too little, drop all that tells no two apart."""
    if _fit(names, width):
        return names
    split = [*map(_split_host, names)]
    common = _shared([domain for _, domain in split if domain])
    texts = [".".join((host, *domain[common:][::-1])) for host, domain in split]
    if _distinct(texts) and _fit(texts, width):
        return texts
    namesakes = defaultdict[str, list[list[str]]](list)
    for host, domain in split:
        namesakes[host].append(domain)
    shared = {host: _shared(domains) for host, domains in namesakes.items()}
    return [".".join((host, *domain[shared[host] :][::-1])) for host, domain in split]


def _differences(texts: Sequence[str], width: int) -> list[str]:
    """Keep the part in which the texts differ, and as much around it as fits."""
    head = texts[0][: _shared(texts)]
    tail = texts[0][len(texts[0]) - _shared([text[len(head) :][::-1] for text in texts]) :]
    parts = [text[len(head) : len(text) - len(tail)] for text in texts]
    marks = bool(head) + bool(tail)
    room, widest = max(1, width - marks), max(map(width_of, parts))
    while not _distinct(cut := [_cut(part, room) for part in parts]) and room < widest:
        room += 1 + room // 2  # few rounds, however long the names are
    parts = cut
    spare = max(0, width - marks - max(map(width_of, parts)))
    after = min(width_of(tail), max(spare // 3, spare - width_of(head)))
    head = _cut(head, spare - after + 1) if spare - after > 5 else _start(head[::-1], spare - after)[::-1]
    return [head + part + _start(tail, after) for part in parts]


def _start(text: str, cells: int) -> str:
    """Return so many cells of a text, and one more for the ellipsis."""
    return _unpadded(fitted(text, cells + 1, name=False)) if width_of(text) > cells + 1 else text
