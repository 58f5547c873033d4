# SPDX-License-Identifier: GPL-2.0-or-later
"""Switches a node off with an agent of the fence-agents package, and verifies that it went off.

An agent is a program that reads ``name=value`` lines from its standard input and answers by its exit code
(ClusterLabs/fence-agents, doc/FenceAgentAPI.md): of ``action=off`` 0 is done, and 1 also stands for "could not verify";
of ``action=status`` 0 is on, 1 no contact, 2 off. A change that was seen is a proof: status that ends with 0, off that
ends with 0, then status that ends with 2. Nothing else is: no other code, no signal, no time-out. ("Timeout is a
failure, not success", the same document.)

**An exit code of 2 alone does not mean off.** Programs also end with it if an option is wrong (EC_BAD_ARGS in
lib/fencing.py.py), and so do a shell and Python if they cannot read the script. So status must print "Status: OFF" too,
as lib/fencing.py.py and fence_virt do. An agent that never prints its status is believed if it first called the node
on: its options were right then. That is for scripts of a site. Every agent of Debian 12 (4.12.1) and 13 (4.16.0) that
can tell that a node is off prints it.

A node that is off before anything was done proves nothing. An agent asks the same function for off and for status
(lib/fencing.py.py, fence_action): what that calls off is not switched off, off ends with 0 at once, and status says it
once more. Many call a virtual machine off that is only suspended, or one that they do not know, and one that is resumed
writes on. So somebody who has checked the agent must vouch for it.

Some agents leave the node on and take something from it, its path to the storage say, or only keep books. A status of 2
is about that then. So each run begins with the agent's metadata, which gives ``on`` an ``automatic="1"`` if the node is
to undo by itself, once it is up, what was done to it (fencing.py prints that for all ``fabric_fencing``). Those are
refused, and so is an agent that does not report what it can do. The names of others are in
enforcer/settings/fencing.py.

The options may hold a password: they are given in a file that exists in memory alone, not on the command line or in the
environment. fencing.py prints each line that it does not know, so the agent's output is in no message, and only root
sees it. Even then, whatever stands in an option is taken out of it.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Mapping
from typing import NamedTuple

from enforcer.linux.processes import run_async
from enforcer.linux.processes.trusted_programs import untrusted_reason
from enforcer.settings import FenceAgent
from enforcer.util.errors import EnforcerError, FencingHint
from enforcer.util.escape import for_terminal
from enforcer.util.redact import only_program

DONE, IS_ON, IS_OFF = 0, 0, 2  # exit codes of off, and of status
ENVIRONMENT = {"PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "LC_ALL": "C.UTF-8"}
KEPT_BYTES = 4096  # of the end of what an agent says
MAX_BYTES = 1 << 20  # who says more is out of order
OUTPUT_CHARS = 160
SHORT_CHARS = 4  # a value below this is taken out where it stands alone, longer ones within a word as well
END_S = 1.0  # who was killed has ended by then
METADATA_BYTES = 1 << 17  # the longest of the package has 18 kB
_AUTOMATIC = re.compile(rb"""\bautomatic\s*=\s*["']?([^"'\s/<>]*)""")
_STATUS = re.compile(rb"^\s*Status:\s*(\w+)\s*$", re.MULTILINE | re.IGNORECASE)
_OFF = re.compile(rb"""<action\s[^<>]*\bname\s*=\s*["']off["']""")


class NotOff(EnforcerError):
    """It is not proven that the node is off: nothing may be taken over because of this run."""

    output = ""  # the agent's last line, for root alone


class WasOff(NotOff):
    """The agent calls the node off, and nobody saw it go off."""


async def switch_off(agent: FenceAgent, node: str, was_off: bool, before: Callable[[], Awaitable[object]]) -> bool:
    """Switch ``node`` off, and return True once it is seen to be off.

    False if it was off before, which is only accepted if ``was_off``.

    ``before`` is awaited just before the power goes, when the agent may have been asked for minutes; what it raises
    keeps the power on. Raises NotOff in every other case, after 4 x (``timeout_s`` + ``END_S``) and ``before`` at most.
    """
    if problem := unfit_reason(await _metadata(agent, node)):
        raise _not_off(agent, node, problem)
    first = await _call(agent, node, "status")
    if first.is_off and was_off:
        return False
    if first.is_off:
        raise WasOff(
            f"{agent.name} says that {node} was off already: suspended? another machine's plug?",
            hint=FencingHint(
                f"look at it: if it is without power, enforcer fence run {node} --was-off, or fence confirm", node
            ),
        )
    if not first.is_on:
        raise _not_off(agent, node, f"cannot tell whether {node} is on ({first.exit_description})", first.line)
    await before()
    done = await _call(agent, node, "off")
    if done.code != DONE:
        raise _not_off(agent, node, f"could not switch {node} off ({_describe_exit(done.code)})", done.line)
    last = await _call(agent, node, "status")
    if last.is_on:
        raise _not_off(agent, node, f"says that {node} is on after it has switched it off", last.line)
    prints_no_status = not first.status and not last.status
    if not last.is_off and not (prints_no_status and last.code == IS_OFF):
        raise _not_off(agent, node, f"cannot tell whether {node} is off ({last.exit_description})", last.line)
    return True


def unfit_reason(metadata: bytes) -> str:
    """Describe why an agent with this metadata proves nothing; "" if nothing is known against it."""
    if any(value not in (b"0", b"false", b"no") for value in _AUTOMATIC.findall(metadata)):
        return "leaves the node on: it takes something from it that it gets back by itself"
    return "" if _OFF.search(metadata) else "does not say that it can switch off"


async def _metadata(agent: FenceAgent, node: str) -> bytes:
    code, output = await _run_agent(agent, node, {"action": "metadata"}, keep=METADATA_BYTES, max_bytes=METADATA_BYTES)
    if code != DONE:
        raise _not_off(agent, node, f"does not report its metadata ({_describe_exit(code)})", _last_line(output, agent))
    return output


def _not_off(agent: FenceAgent, node: str, problem: str, output: str = "") -> NotOff:
    check = f"run {only_program(agent.program)} by hand, and look at [fencing.{node}] in enforcer.toml"
    confirm = f"find its boot id with enforcer who, and run: enforcer fence confirm {node} --boot-id ID"
    error = NotOff(f"{agent.name} {problem}", hint=FencingHint(f"if it is without power, {confirm}", node, check))
    error.output = output
    return error


def _describe_exit(code: int) -> str:
    return f"exit status {code}" if code >= 0 else f"ended by signal {-code}"


class _AgentResult(NamedTuple):
    """The result of one call of the agent."""

    code: int  # negative: the signal
    line: str  # its last output
    status: bytes  # ON or OFF, if it has printed that

    @property
    def is_on(self) -> bool:
        return self.code == IS_ON and self.status in (b"", b"ON")

    @property
    def is_off(self) -> bool:
        return self.code == IS_OFF and self.status == b"OFF"

    @property
    def exit_description(self) -> str:
        """A description of how the agent exited."""
        if self.code == IS_OFF and not self.status:
            return f"{_describe_exit(self.code)} without 'Status: OFF', as for a wrong option"
        return _describe_exit(self.code)


async def _call(agent: FenceAgent, node: str, action: str) -> _AgentResult:
    """Run one action of the agent. Raises NotOff as ``_run_agent`` does."""
    options = {**agent.options, "nodename": node, "action": action}
    code, output = await _run_agent(agent, node, options, keep=KEPT_BYTES, max_bytes=MAX_BYTES)
    statuses = _STATUS.findall(output)
    return _AgentResult(code, _last_line(output, agent), statuses[-1].upper() if statuses else b"")


async def _run_agent(
    agent: FenceAgent, node: str, options: Mapping[str, str], *, keep: int, max_bytes: int
) -> tuple[int, bytes]:
    """Run the agent, and return its exit code and the end of its output.

    Raises NotOff if the program cannot be run, takes too long, or prints too much.
    """
    if problem := untrusted_reason(agent.program):
        raise _not_off(agent, node, f"is not run: {only_program(agent.program)} {problem}")
    try:
        return await run_async.run(
            (agent.program,),
            agent.timeout_s,
            keep=keep,
            most=max_bytes,
            with_errors=True,
            reads="".join(f"{name}={value}\n" for name, value in options.items()).encode(),
            env=ENVIRONMENT,
            own_session=True,
            kill=run_async.kill_group,  # a helper that is left behind could still switch a machine
            end_s=END_S,
        )
    except TimeoutError:
        raise _not_off(agent, node, f"did not end its {options['action']} within {agent.timeout_s:g} s") from None
    except run_async.TooMuchOutput as error:
        if error.survivor:
            raise _not_off(
                agent, node, f"does not end: process {error.survivor} is still there after SIGKILL"
            ) from None
        raise _not_off(agent, node, "printed too much output") from None
    except OSError as error:  # of the program, or of ourselves: no file descriptor is left
        raise _not_off(agent, node, f"cannot be started: {error.strerror}") from None


def _last_line(output: bytes, agent: FenceAgent) -> str:
    lines = [line.strip() for line in output.decode("utf-8", "replace").splitlines()]
    line = next((line for line in reversed(lines) if line), "")
    for option in sorted(agent.options.values(), key=len, reverse=True):
        value = re.escape(option.strip().strip('"') or option)
        whole = len(option) < SHORT_CHARS  # the 1 of lanplus = "1" is in every date
        line = re.sub(rf"(?<!\w){value}(?!\w)" if whole else value, "...", line)
    return for_terminal(line, OUTPUT_CHARS)
