# SPDX-License-Identifier: GPL-2.0-or-later
"""Which records are looked for, and which words a line must hold to be one of them.

Looking for a word in bytes is a hundred times cheaper than parsing them. It leaves out no record: a value without
special characters stands in JSON as it is, unless somebody has written it with an escape (``\\u0061``) or in
another encoding. Lines with such things are parsed.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from fnmatch import fnmatchcase
from functools import lru_cache
from typing import TYPE_CHECKING, Final

from enforcer.audit.read import old_records
from enforcer.audit.read.view import Record
from enforcer.util.json_fields import mapping, mappings, text, texts

if TYPE_CHECKING:
    from enforcer.audit.read.line import Line

Filter = Callable[["Record | Line"], bool]
_PLAIN: Final = re.compile(r"[A-Za-z0-9 _.:@=+-]+")
_MAP: Final = re.compile(r"(?:dm:|/dev/mapper/)((?:[^-]|--)+)-((?:[^-]|--)+)")
_ESCAPE: Final = re.compile(rb"\\[bfnrtu]")


@dataclass(frozen=True, slots=True)
class Wanted:
    """Records that all filters keep."""

    filters: tuple[Filter, ...] = ()
    words: tuple[bytes, ...] = ()  # each stands in every line that may be wanted
    since: datetime | None = None  # nothing before it is wanted
    either: tuple[tuple[bytes, ...], ...] = ()  # one word of each group stands in every such line

    def keeps(self, record: Record | Line) -> bool:
        """Whether it is one of them."""
        for keep in self.filters:  # noqa: SIM110 - a generator costs more than most filters
            if not keep(record):
                return False
        return True

    def may_hold(self, text: bytes) -> bool:
        """Whether one of them may be in these lines. Only parsing them tells."""
        holds = text.__contains__
        return (
            all(map(holds, self.words)) and (not self.either or all(any(map(holds, some)) for some in self.either))
        ) or not is_literal(text)

    def also(self, keep: Filter, *words: str) -> Wanted:
        """Those of them that one more filter keeps."""
        more = tuple(word.encode("ascii") for word in words if word)
        return replace(self, filters=(*self.filters, keep), words=(*self.words, *more))

    def by_time(self, since: datetime) -> Wanted:
        """Those of them that are not older. A record without a time may be of any."""
        return replace(self.also(lambda record: (record.when or since) >= since), since=since)

    def by_end(self, until: datetime) -> Wanted:
        """Those of them that are not newer."""
        return self.also(lambda record: (record.when or until) <= until)

    def by_any(self, choices: Sequence[Wanted]) -> Wanted:
        """Those of them that one of these wants; all of them if there is no choice."""
        if len(choices) == 1:
            (one,) = choices
            return Wanted(self.filters + one.filters, self.words + one.words, self.since, self.either + one.either)
        return self.also(lambda record: any(each.keeps(record) for each in choices)) if choices else self

    def by_names(self, names: Callable[[Record | Line], Iterable[str]], mask: str) -> Wanted:
        """Those of them that have a name which fits a shell glob."""
        fits = lru_cache(maxsize=4096)(lambda name: bool(name) and fnmatchcase(name, mask))
        return self.also(lambda record: any(map(fits, names(record))), _part(mask))

    def by_spellings(self, masks: Sequence[str]) -> Wanted:
        """Those of them whose device has a name that fits one of these shell globs."""
        fits = lru_cache(maxsize=4096)(lambda name: bool(name) and any(fnmatchcase(name, mask) for mask in masks))
        found = self.also(lambda record: any(map(fits, device_names(record))))
        return replace(found, either=(*self.either, tuple({_part(mask).encode("ascii") for mask in masks})))

    def by_resource(self, resource: str) -> Wanted:
        """What was done to a resource, or to the whole LUN that it is a part of."""
        names = {resource, resource.partition("/")[0]}
        return self.also(lambda record: not names.isdisjoint(_resources(record)))

    def by_event(self, event: str) -> Wanted:
        return self.also(lambda record: record.id == event, _quoted(event))

    def by_effect(self, effect: str) -> Wanted:
        return self.also(lambda record: record.effect == effect, _quoted(effect))

    def by_refusal(self) -> Wanted:
        """What was refused, or would have been."""
        return self.also(lambda record: record.effect in ("refuse", "would-refuse"), 'refuse"')

    def by_rule(self, rule: str) -> Wanted:
        """What a rule or a default has decided."""
        return self.also(lambda record: rule in (record.rule, record.default), _quoted(rule))

    def by_pid(self, pid: int) -> Wanted:
        return self.also(lambda record: pid in (record.caller.pid, record.caller.tid), str(pid) if pid else "")

    def by_device(self, mask: str) -> Wanted:
        """What was done to a device, by any of its names."""
        return self.by_names(device_names, mask)


def is_literal(lines: bytes) -> bool:
    """Tell whether all texts of these lines are printable ASCII. JSON allows no other control character unescaped."""
    return lines.isascii() and 0 not in lines and 0x7F not in lines and not (0x5C in lines and _ESCAPE.search(lines))


def _resources(record: Record | Line) -> tuple[str, ...]:
    """List the resources of a request, or of a note that reports a use."""
    if record.device is not None:
        return record.device.resources
    if record.kind not in ("mounted", "conflict", "conflict-over"):
        return ()
    if isinstance(record, Record):
        return texts(record.raw, "resources") or (text(record.raw, "resource"),)
    return record.resources or (record.resource,)


def _quoted(value: str) -> str:
    """A whole value as it stands in JSON; nothing if there are several ways to write it."""
    return f'"{value}"' if _PLAIN.fullmatch(value) else ""


def _part(mask: str) -> str:
    """The longest part of a mask that a name holds as it is.

    What follows a ``[`` may mean anything, and ``/dev/`` is no part of the names in a record. A backslash may stand for
    what is written in another way.
    """
    if "\\" in mask:
        return ""
    found = _PLAIN.findall(re.sub("[-:]", "/", mask.partition("[")[0]))  # device-mapper doubles the dashes of LVM
    return max((part for part in found if part not in "dev vg lv dm" and "part" not in part), key=len, default="")


def device_names(record: Record | Line) -> list[str]:
    """All names of what a record is about. A volume group or a volume also goes by its bare name."""
    device = record.device
    if device is None:
        own = text(record.raw, "resource") if isinstance(record, Record) else record.resource
        resources = (own or old_records.conflict(record.reason)[0], *_resources(record))
        luns = (name for each in resources for name in _of_lun(each))
        return [record.source_path, record.target, *luns, *_of_lvm(record.source_path)]
    aliases = dict.fromkeys((*device.aliases, *device.resources, *_judged_names(record)))
    names = [record.source_path, record.target, device.dev, device.name, f"/dev/{device.name}"]
    names += [name for alias in aliases for name in _of_lun(alias)]
    return names + [name for alias in (record.source_path, *aliases) for name in _of_lvm(alias)]


def _judged_names(record: Record | Line) -> list[str]:
    """All names that the policy saw; ``device`` has room for four."""
    if isinstance(record, Record):
        return [name for each in mappings(mapping(record.raw, "judged"), "devices") for name in texts(each, "aliases")]
    return [name for each in getattr(getattr(record, "judged", None), "devices", ()) for name in each.aliases]


@lru_cache(maxsize=4096)
def _of_lun(name: str) -> tuple[str, ...]:
    """The name; for a part of a LUN also that of the LUN, and udev's name of a partition."""
    lun, _, part = name.partition("/")
    if not (lun and part) or lun.startswith(("lv:", "serial:", "partlabel:")):
        return (name,)
    return (name, lun, f"{lun}-part{part[1:]}") if re.fullmatch("p[0-9]+", part) else (name, lun)


@lru_cache(maxsize=4096)
def _of_lvm(name: str) -> tuple[str, ...]:
    """A record has room for four aliases, so that of the map may be the only one to tell group and volume."""
    if found := _MAP.fullmatch(name):
        group, volume = (part.replace("--", "-") for part in found.groups())
        return (
            name.rpartition("/")[2].removeprefix("dm:"),
            group,
            f"vg:{group}",
            *(f"{x}{group}/{volume}" for x in ("", "lv:", "/dev/")),
        )
    return (name[3:],) if name.startswith(("vg:", "lv:", "dm:")) else ()
