# SPDX-License-Identifier: GPL-2.0-or-later
"""Filters for records, with the words that a line must contain to match.

Looking for a word in bytes is a hundred times cheaper than parsing them. It leaves out no record: a value without
special characters stands in JSON as it is, unless somebody has written it with an escape (``\\u0061``) or in another
encoding. Lines with such things are parsed.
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
from enforcer.audit.read.view import AuditRecord
from enforcer.util.json_fields import mapping, mappings, text, texts

if TYPE_CHECKING:
    from enforcer.audit.read.line import Line

Filter = Callable[["AuditRecord | Line"], bool]
_PLAIN: Final = re.compile(r"[A-Za-z0-9 _.:@=+-]+")
_MAP: Final = re.compile(r"(?:dm:|/dev/mapper/)((?:[^-]|--)+)-((?:[^-]|--)+)")
_ESCAPE: Final = re.compile(rb"\\[bfnrtu]")


@dataclass(frozen=True, slots=True)
class RecordFilter:
    """Selects the records that pass all of its filters."""

    filters: tuple[Filter, ...] = ()
    words: tuple[bytes, ...] = ()  # each stands in every line that may be wanted
    since: datetime | None = None  # nothing before it is wanted
    word_groups: tuple[tuple[bytes, ...], ...] = ()  # one word of each group stands in every such line

    def matches(self, record: AuditRecord | Line) -> bool:
        """Return True if a record passes all filters."""
        for keep in self.filters:  # noqa: SIM110 - a generator costs more than most filters
            if not keep(record):
                return False
        return True

    def may_match(self, text: bytes) -> bool:
        """Return True if these lines may contain a match. Only parsing them decides."""
        holds = text.__contains__
        return (
            all(map(holds, self.words))
            and (not self.word_groups or all(any(map(holds, some)) for some in self.word_groups))
        ) or not is_literal(text)

    def with_filter(self, keep: Filter, *words: str) -> RecordFilter:
        """Return a copy with one more filter, and the words that it requires."""
        more = tuple(word.encode("ascii") for word in words if word)
        return replace(self, filters=(*self.filters, keep), words=(*self.words, *more))

    def not_before(self, since: datetime) -> RecordFilter:
        """Narrow to records that are not older than ``since``. A record without a time passes."""
        return replace(self.with_filter(lambda record: (record.when or since) >= since), since=since)

    def not_after(self, until: datetime) -> RecordFilter:
        """Narrow to records that are not newer than ``until``."""
        return self.with_filter(lambda record: (record.when or until) <= until)

    def by_any(self, choices: Sequence[RecordFilter]) -> RecordFilter:
        """Narrow to records that match one of the choices, if there are any."""
        if len(choices) == 1:
            (one,) = choices
            return RecordFilter(
                self.filters + one.filters, self.words + one.words, self.since, self.word_groups + one.word_groups
            )
        return self.with_filter(lambda record: any(each.matches(record) for each in choices)) if choices else self

    def by_names(self, names: Callable[[AuditRecord | Line], Iterable[str]], mask: str) -> RecordFilter:
        """Narrow to records with a name that matches a shell glob."""
        fits = lru_cache(maxsize=4096)(lambda name: bool(name) and fnmatchcase(name, mask))
        return self.with_filter(lambda record: any(map(fits, names(record))), _longest_literal(mask))

    def by_spellings(self, masks: Sequence[str]) -> RecordFilter:
        """Narrow to records whose device has a name that matches one of these shell globs."""
        fits = lru_cache(maxsize=4096)(lambda name: bool(name) and any(fnmatchcase(name, mask) for mask in masks))
        found = self.with_filter(lambda record: any(map(fits, device_names(record))))
        return replace(
            found, word_groups=(*self.word_groups, tuple({_longest_literal(mask).encode("ascii") for mask in masks}))
        )

    def by_resource(self, resource: str) -> RecordFilter:
        """Narrow to records about a resource, or about the whole LUN that it is a part of."""
        names = {resource, resource.partition("/")[0]}
        return self.with_filter(lambda record: not names.isdisjoint(_resources(record)))

    def by_event(self, event: str) -> RecordFilter:
        return self.with_filter(lambda record: record.id == event, _quoted(event))

    def by_effect(self, effect: str) -> RecordFilter:
        return self.with_filter(lambda record: record.effect == effect, _quoted(effect))

    def by_refusal(self) -> RecordFilter:
        """Narrow to requests that were refused, or would have been."""
        return self.with_filter(lambda record: record.effect in ("refuse", "would-refuse"), 'refuse"')

    def by_rule(self, rule: str) -> RecordFilter:
        """Narrow to requests that a rule or a default has decided."""
        return self.with_filter(lambda record: rule in (record.rule, record.default), _quoted(rule))

    def by_pid(self, pid: int) -> RecordFilter:
        return self.with_filter(lambda record: pid in (record.caller.pid, record.caller.tid), str(pid) if pid else "")

    def by_device(self, mask: str) -> RecordFilter:
        """Narrow to records about a device, by any of its names."""
        return self.by_names(device_names, mask)


def is_literal(lines: bytes) -> bool:
    """Return True if all strings in these lines are printable ASCII.

    JSON allows no other control character unescaped.
    """
    return lines.isascii() and 0 not in lines and 0x7F not in lines and not (0x5C in lines and _ESCAPE.search(lines))


def _resources(record: AuditRecord | Line) -> tuple[str, ...]:
    """List the resources of a request, or of a note that reports a use."""
    if record.device is not None:
        return record.device.resources
    if record.kind not in ("mounted", "conflict", "conflict-over"):
        return ()
    if isinstance(record, AuditRecord):
        return texts(record.raw, "resources") or (text(record.raw, "resource"),)
    return record.resources or (record.resource,)


def _quoted(value: str) -> str:
    """Return a value as it is written in JSON; "" if there are several ways to write it."""
    return f'"{value}"' if _PLAIN.fullmatch(value) else ""


def _longest_literal(mask: str) -> str:
    """Return the longest part of a glob that a matching name contains literally.

    What follows a ``[`` may mean anything, and ``/dev/`` is no part of the names in a record. A backslash may stand for
    what is written in another way.
    """
    if "\\" in mask:
        return ""
    found = _PLAIN.findall(re.sub("[-:]", "/", mask.partition("[")[0]))  # device-mapper doubles the dashes of LVM
    return max((part for part in found if part not in "dev vg lv dm" and "part" not in part), key=len, default="")


def device_names(record: AuditRecord | Line) -> list[str]:
    """List all names of a record's subject. A volume group or a volume also has its bare name."""
    device = record.device
    if device is None:
        own = text(record.raw, "resource") if isinstance(record, AuditRecord) else record.resource
        resources = (own or old_records.conflict(record.reason)[0], *_resources(record))
        luns = (name for each in resources for name in _lun_names(each))
        return [record.source_path, record.target, *luns, *_lvm_names(record.source_path)]
    aliases = dict.fromkeys((*device.aliases, *device.resources, *_judged_names(record)))
    names = [record.source_path, record.target, device.dev, device.name, f"/dev/{device.name}"]
    names += [name for alias in aliases for name in _lun_names(alias)]
    return names + [name for alias in (record.source_path, *aliases) for name in _lvm_names(alias)]


def _judged_names(record: AuditRecord | Line) -> list[str]:
    """List all names that the policy saw; ``device`` has space for only four."""
    if isinstance(record, AuditRecord):
        return [name for each in mappings(mapping(record.raw, "judged"), "devices") for name in texts(each, "aliases")]
    return [name for each in getattr(getattr(record, "judged", None), "devices", ()) for name in each.aliases]


@lru_cache(maxsize=4096)
def _lun_names(name: str) -> tuple[str, ...]:
    """Return the name; for a part of a LUN also that of the LUN, and udev's name of a partition."""
    lun, _, part = name.partition("/")
    if not (lun and part) or lun.startswith(("lv:", "serial:", "partlabel:")):
        return (name,)
    return (name, lun, f"{lun}-part{part[1:]}") if re.fullmatch("p[0-9]+", part) else (name, lun)


@lru_cache(maxsize=4096)
def _lvm_names(name: str) -> tuple[str, ...]:
    """Derive the names of an LVM group and volume from an alias.

    A record has space for four aliases, so that of the map may be the only one to name group and volume.
    """
    if found := _MAP.fullmatch(name):
        group, volume = (part.replace("--", "-") for part in found.groups())
        return (
            name.rpartition("/")[2].removeprefix("dm:"),
            group,
            f"vg:{group}",
            *(f"{x}{group}/{volume}" for x in ("", "lv:", "/dev/")),
        )
    return (name[3:],) if name.startswith(("vg:", "lv:", "dm:")) else ()
