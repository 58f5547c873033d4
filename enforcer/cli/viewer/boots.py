# SPDX-License-Identifier: GPL-2.0-or-later
"""Select records by ``--boot`` as journalctl(1) does: by an id, an offset, or both.

Each node counts its own boots.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path

from enforcer.audit.read.log_reader import LogReader, may_be_mixed
from enforcer.audit.read.reader import ALL
from enforcer.audit.read.record_filter import RecordFilter
from enforcer.audit.read.view import parse_time
from enforcer.util.errors import EnforcerError

#: The tables show the first eight digits of an id, and an event's number has the first six.
BOOT_PATTERN = re.compile(
    r"(?i)(?:([0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}|[0-9a-f]{6,32})(?=$|[-+]))?([-+]?[0-9]{1,5})?"
)
_Boots = dict[str, dict[str, str]]  # node -> boot id -> its earliest time; the newest boot comes first


def filter_by_boot(wanted: RecordFilter, text: str, logs: Iterable[Path]) -> RecordFilter:
    """Narrow ``wanted`` to one boot of each node. Raises EnforcerError if the logs have no such boot."""
    found = BOOT_PATTERN.fullmatch(text)
    assert found is not None
    name, offset = (found[1] or "").replace("-", "").lower(), int(found[2] or 0)
    chosen, times, reading = set[tuple[str, str]](), list[str](), LogReader()
    boots = _read_boots(reading, logs, name, offset)
    for node, first_times in boots.items():
        ids = list(first_times)[::-1]
        bases = [at for at, each in enumerate(ids) if each.replace("-", "").startswith(name)]
        for at in (base + offset for base in (bases if name else [-1] if offset > 0 else [len(ids) - 1])):
            if 0 <= at < len(ids):
                chosen.add((node, ids[at]))
                times += [first_times[ids[at]], first_times[ids[at - 1]] if at else ""]
    if not chosen:
        known = ", ".join(each[:8] for ids in boots.values() for each in list(ids)[:5]) or "none"
        unread = "".join(f"; not read: {each.what}" for each in reading.unread()[:1])
        raise EnforcerError(f"no record is of the boot {text or 0}{unread}", hint=f"the latest boots: {known}")
    wanted = wanted.with_filter(lambda record: (record.node, record.boot_id) in chosen)
    since = parse_time(min(times))
    return wanted.not_before(since) if since and (wanted.since is None or wanted.since < since) else wanted


def _read_boots(reading: LogReader, logs: Iterable[Path], name: str, offset: int) -> _Boots:
    """Read from the end until the boot before the wanted one."""
    boots: _Boots = {}
    for log in logs:
        mixed, enough = may_be_mixed(log), None if name or offset > 0 else 2 - offset
        for record in reading.newest_first(log, ALL):
            own = boots.setdefault(record.node, {})
            own[record.boot_id] = min(own.get(record.boot_id, record.time), record.time)
            if name and enough is None and record.boot_id.replace("-", "").startswith(name):
                enough = len(own) + 1 - min(offset, 0)
            if len(own) == enough and not mixed:
                break
    return boots
