# SPDX-License-Identifier: GPL-2.0-or-later
"""The private node attribute of Pacemaker in which each node with the store sqlite lists its disks in use.

Its value is ``1:TAG:RESOURCE,RESOURCE``, with percent signs as in a URL. The tag belongs to one run of a daemon, which
so finds its own value whatever Pacemaker calls the node.

A private attribute is not written to the CIB, so a change aborts no transition. It vanishes with its node and with
pacemaker-attrd, and exit code 0 of an update proves no delivery. The first request for an attribute decides whether it
is private, so a deletion says it too (attrd_create_attribute in daemons/attrd/attrd_attributes.c of Pacemaker).
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from urllib.parse import quote, unquote

from enforcer.linux.processes import run_async
from enforcer.model.disks.resource import ResourceId

PLACES = "/usr/sbin:/usr/bin:/sbin:/bin"
_COMMAND = ("attrd_updater", "--private", "--name")
_NAME = "enforcer-uses"  # the units' script "start" has it too
#: A shell command. Without the socket of pacemaker-attrd, the program would try again for seconds.
WITHDRAW = f"! grep -q '[@/]attrd' /proc/net/unix || exec timeout 5 {' '.join(_COMMAND)} {_NAME} --delete"
_MOST_BYTES = 16 << 20
_LINE = re.compile(r'^name="[^"]*" host="([^"]+)" value="([^"]*)" *$', re.MULTILINE)  # the same in 2.0.3 to 3.0.2
_VALUE = re.compile(r"1:[0-9a-f]+:([!-~]*)")

Uses = dict[str, frozenset[ResourceId]]


def encode(tag: str, resources: Iterable[ResourceId]) -> str:
    """``tag`` has hexadecimal digits."""
    return f"1:{tag}:" + ",".join(sorted(quote(str(each), safe="/:+@", errors="surrogateescape") for each in resources))


def decode(value: str) -> frozenset[ResourceId] | None:
    """Return None for a value that was deleted, or has another format."""
    found = _VALUE.fullmatch(value)
    if found is None:
        return None
    return frozenset(ResourceId.parse(unquote(each, errors="surrogateescape")) for each in found[1].split(",") if each)


class Attribute:
    """Runs ``attrd_updater``. No method raises for Pacemaker's sake."""

    def __init__(self, places: str = PLACES, *, name: str = _NAME) -> None:
        self._name = name
        self.env = {"PATH": places, "LC_ALL": "C"}

    async def values(self, limit_s: float) -> dict[str, str]:
        """Read the value of each node that has one. The result is empty if Pacemaker does not answer."""
        return dict(_LINE.findall(await self._run(limit_s, "--query", "--all")))

    async def uses(self, limit_s: float) -> Uses:
        """Read the uses of each node that has a readable value."""
        told = {node: decode(value) for node, value in (await self.values(limit_s)).items()}
        return {node: uses for node, uses in told.items() if uses is not None}

    async def update(self, value: str, limit_s: float, *, node: str = "") -> None:
        """Send the value of this node, or of the one named. An empty one deletes it."""
        await self._run(
            limit_s, *(("--update", value) if value else ("--delete",)), *(("--node", node) if node else ())
        )

    async def _run(self, limit_s: float, *words: str) -> str:
        with suppress(OSError, run_async.TooMuchOutput):  # TimeoutError is an OSError
            _, said = await run_async.run(
                (*_COMMAND, self._name, *words), limit_s, keep=_MOST_BYTES, most=_MOST_BYTES, env=self.env
            )
            return said.decode(errors="replace")
        return ""


async def read_all(limit_s: float) -> Uses:
    """Read the uses of all nodes, for a command. Raises nothing."""
    return await Attribute().uses(limit_s)
