# SPDX-License-Identifier: GPL-2.0-or-later
"""The step ``iscsi``: one login for each portal that has no session yet.

One ``iscsiadm --login`` for all portals would not do. It waits two minutes for a portal that is silent, fails if any
portal fails or has a session, and does not report which sessions it made (usr/session_mgmt.c of open-iscsi 2.1).
"""

from __future__ import annotations

import asyncio
import os
import re
import time
from collections.abc import Callable
from dataclasses import dataclass

from enforcer.daemon.prepare import sessions
from enforcer.daemon.prepare.commands import Argv, CommandRunner, StepFailed
from enforcer.daemon.prepare.sessions import Portal
from enforcer.util.escape import for_terminal

EXISTS, NOT_FOUND = 15, 21  # iscsiadm(8), "EXIT STATUS"
_OTHERS_S = 3.0  # for the other portals, once the target can be reached
_POLL_S = 0.1
_LIST_S, _LIST_BYTES = 10.0, 1 << 22
_NODE = ("iscsiadm", "--mode", "node")
_RECORD = re.compile(r"^(\S+),-?\d+ (\S+)$", re.MULTILINE)  # portal, tag of its group, target


def iscsiadm_command(target: str, portal: str, *words: str) -> Argv:
    """Build a call of iscsiadm for one portal of a target, or for all."""
    return (*_NODE, "--targetname", target, *(("--portal", portal) if portal else ()), *words)


def portal_in(words: Argv) -> Portal | None:
    """Return the portal that an :func:`iscsiadm_command` names."""
    return Portal.parse(words[words.index("--portal") + 1]) if "--portal" in words else None


@dataclass(frozen=True, slots=True)
class IscsiLogin:
    """A target and its portal, as the rule spells them. No portal means all that the node database has."""

    target: str
    portal: str

    def is_done(self) -> bool:
        """Return True if the portal has a working session. Only ``run`` can check that for all portals."""
        return bool(self.portal) and Portal.parse(self.portal) in sessions.working_portals(self.target)

    async def run(
        self, commands: CommandRunner, within_s: float, on_login: Callable[[Argv, bool], None], *, last: bool
    ) -> list[str]:
        """Log in, and return a warning for each portal that stays without a session.

        ``on_login(logout, True)`` is called before each login, and with False if that login created nothing. ``last``
        is False if the next step tries another portal. Raises StepFailed if the target cannot be reached at all.
        """
        end_s = time.monotonic() + within_s
        try:
            name, portals = await self._records(commands, min(_LIST_S, within_s))
        except StepFailed:
            if self.portal or not sessions.working_portals(self.target):
                raise
            return []  # a session that the firmware or the initramfs made has no record
        reasons = dict.fromkeys(portals, "it does not answer")

        async def log_in(portal: Portal) -> bool:
            """Return whether the login has failed for good."""
            login, logout = (iscsiadm_command(name, str(portal), verb) for verb in ("--login", "--logout"))
            on_login(logout, True)
            try:
                ended = await commands.run(login, within_s, ours=True)
            except StepFailed:
                return False  # iscsid goes on trying
            if ended.code == EXISTS or (ended.code and not sessions.find(name, portal)):
                on_login(logout, False)
            if ended.code not in {0, EXISTS}:
                reasons[portal] = str(commands.failure(login, ended, ours=True))
            return ended.code not in {0, EXISTS}

        # iscsid recovers a session that has failed, and refuses a second login meanwhile.
        logins = {each: asyncio.create_task(log_in(each)) for each in portals if not sessions.find(name, each)}
        try:
            await self._wait(portals, logins, end_s, last=last)
        finally:
            for task in logins.values():
                task.cancel()
            await asyncio.gather(*logins.values(), return_exceptions=True)
        working = sessions.working_portals(name)
        missing = [for_terminal(f"no session with {name} at {p}: ") + reasons[p] for p in portals if p not in working]
        if last and not working:
            raise StepFailed("; ".join(missing))
        return missing

    async def _wait(
        self, portals: list[Portal], logins: dict[Portal, asyncio.Task[bool]], end_s: float, *, last: bool
    ) -> None:
        """Wait until each portal works or has failed. A login ends only when its disks have been scanned."""
        while time.monotonic() < end_s:
            ready = sessions.working_portals(self.target) - {
                portal for portal, task in logins.items() if not task.done()
            }
            failed = {portal for portal, task in logins.items() if task.done() and task.result()}
            if ready | failed >= set(portals):
                return
            if ready or not last:
                end_s = min(end_s, time.monotonic() + _OTHERS_S)
            await asyncio.sleep(_POLL_S)

    async def _records(self, commands: CommandRunner, within_s: float) -> tuple[str, list[Portal]]:
        """Return the target's name and portals as the node database has them. Raises StepFailed.

        iscsiadm compares the names of targets with case, although RFC 3722 does not.
        """
        listed = await commands.run(_NODE, within_s, keep=_LIST_BYTES, ours=True)
        if listed.code not in {0, NOT_FOUND}:
            raise commands.failure(_NODE, listed, ours=True)
        records = _RECORD.findall(os.fsdecode(listed.output))
        names = [name for _, name in records if name.lower() == self.target.lower()]
        name = names[0] if names and self.target not in names else self.target
        found = list(dict.fromkeys(Portal.parse(portal) for portal, each in records if each == name))
        if self.portal:
            wanted = Portal.parse(self.portal)
            found = [wanted] if wanted in found else await _portals_on_same_host(wanted, found, within_s)
        if not found:
            subject = for_terminal(f"{name} at {self.portal}" if self.portal else name)
            raise StepFailed(f"this node does not know {subject}; run iscsiadm -m discovery -t sendtargets -p ADDRESS")
        return name, found


async def _portals_on_same_host(wanted: Portal, known: list[Portal], within_s: float) -> list[Portal]:
    """Pick the portals that are the wanted one under another name, as ``iscsiadm --login`` does. Raises StepFailed."""

    async def addresses(portal: Portal) -> set[tuple[object, str]]:
        try:
            found = await asyncio.get_running_loop().getaddrinfo(portal.address, None)
        except (OSError, UnicodeError):
            return set()
        return {(each[4][0], portal.port) for each in found}

    try:
        async with asyncio.timeout(within_s):
            wanted_addresses = await addresses(wanted)
            return [each for each in known if wanted_addresses & await addresses(each)]
    except TimeoutError:
        raise StepFailed(f"{for_terminal(wanted.address)} was not resolved within {within_s:.3g} s") from None
