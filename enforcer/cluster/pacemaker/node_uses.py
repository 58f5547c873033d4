# SPDX-License-Identifier: GPL-2.0-or-later
"""The private node attribute of Pacemaker in which a node on the store sqlite lists its used disks.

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

SEARCH_PATH = "/usr/sbin:/usr/bin:/sbin:/bin"
_COMMAND = ("attrd_updater", "--private", "--name")
_NAME = "enforcer-uses"  # the units' script "start" has it too
#: A shell command. Without the socket of pacemaker-attrd, the program would try again for seconds.
WITHDRAW = f"! grep -q '[@/]attrd' /proc/net/unix || exec timeout 5 {' '.join(_COMMAND)} {_NAME} --delete"
_MAX_BYTES = 16 << 20
_LINE = re.compile(r'^name="[^"]*" host="([^"]+)" value="([^"]*)" *$', re.MULTILINE)  # the same in 2.0.3 to 3.0.2
_VALUE = re.compile(r"1:[0-9a-f]+:([!-~]*)")

UsesByNode = dict[str, frozenset[ResourceId]]


def encode(tag: str, resources: Iterable[ResourceId]) -> str:
    """Encode the attribute's value. ``tag`` has hexadecimal digits."""
    return f"1:{tag}:" + ",".join(sorted(quote(str(each), safe="/:+@", errors="surrogateescape") for each in resources))


def decode(value: str) -> frozenset[ResourceId] | None:
    """Decode the attribute's value; None if it was deleted, or has another format."""
    found = _VALUE.fullmatch(value)
    if found is None:
        return None
    return frozenset(ResourceId.parse(unquote(each, errors="surrogateescape")) for each in found[1].split(",") if each)


class NodeAttribute:
    """A private node attribute, accessed by ``attrd_updater``.

    No method raises if Pacemaker fails.
    """

    def __init__(self, search_path: str = SEARCH_PATH, *, name: str = _NAME) -> None:
        self._name = name
        self.env = {"PATH": search_path, "LC_ALL": "C"}

    async def values(self, limit_s: float) -> dict[str, str]:
        """Read the value of each node that has one. The result is empty if Pacemaker does not answer."""
        return dict(_LINE.findall(await self._run(limit_s, "--query", "--all")))

    async def uses(self, limit_s: float) -> UsesByNode:
        """Read the uses of each node that has a readable value."""
        decoded = {node: decode(value) for node, value in (await self.values(limit_s)).items()}
        return {node: uses for node, uses in decoded.items() if uses is not None}

    async def update(self, value: str, limit_s: float, *, node: str = "") -> None:
        """Send the value of this node, or of the one named. An empty one deletes it."""
        await self._run(
            limit_s, *(("--update", value) if value else ("--delete",)), *(("--node", node) if node else ())
        )

    async def _run(self, limit_s: float, *arguments: str) -> str:
        with suppress(OSError, run_async.TooMuchOutput):  # TimeoutError is an OSError
            _, output = await run_async.run(
                (*_COMMAND, self._name, *arguments), limit_s, keep=_MAX_BYTES, most=_MAX_BYTES, env=self.env
            )
            return output.decode(errors="replace")
        return ""


async def read_all(limit_s: float) -> UsesByNode:
    """Read the uses of all nodes, for a command. Raises nothing."""
    return await NodeAttribute().uses(limit_s)
