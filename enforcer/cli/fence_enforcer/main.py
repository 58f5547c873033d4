# SPDX-License-Identifier: GPL-2.0-or-later
"""The fence agent ``fence_enforcer``: the local daemon evicts a node from the reserved LUNs.

The rules for agents are in doc/FenceAgentAPI.md of ClusterLabs/fence-agents. Without arguments, the parameters are
lines of ``name=value`` on the standard input. Exit status 2 means that the node is off, so every failure gives 1.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping, Sequence
from typing import NoReturn

from enforcer import __version__
from enforcer.frontend.control_client import ControlClient
from enforcer.frontend.paths import control_socket
from enforcer.util.argparser import Parser
from enforcer.util.errors import EnforcerError, UsageError
from enforcer.util.escape import for_terminal
from enforcer.util.interrupt import INTERRUPTED
from enforcer.util.json_fields import texts

NAME = "fence_enforcer"
ACTIONS = ("off", "on", "status", "monitor", "metadata", "validate-all")
OK, FAILED, IS_OFF = 0, 1, 2
DAEMON_TIMEOUT_S = 600.0  # the cluster manager has its own time limit

# It has no ``reboot``, so Pacemaker sends ``off`` in its place.
METADATA = """\
<?xml version="1.0" ?>
<resource-agent name="fence_enforcer" shortdesc="Evicts a node from the LUNs that mount-enforcer reserves">
<longdesc>fence_enforcer asks the local enforcerd to preempt the reservation keys of a node. It succeeds only if the \
storage has ended that node's writes on every LUN that the node has leased. The node stays on.</longdesc>
<vendor-url></vendor-url>
<parameters>
  <parameter name="action" unique="0" required="1">
    <getopt mixed="-o, --action=[action]" />
    <content type="string" default="off" />
    <shortdesc lang="en">Fencing action</shortdesc>
  </parameter>
  <parameter name="plug" unique="0" required="0" obsoletes="port">
    <getopt mixed="-n, --plug=[nodename]" />
    <content type="string" />
    <shortdesc lang="en">Name of the node, in mount-enforcer or in Pacemaker</shortdesc>
  </parameter>
  <parameter name="port" unique="0" required="0" deprecated="1">
    <getopt mixed="-n, --plug=[nodename]" />
    <content type="string" />
    <shortdesc lang="en">Name of the node, in mount-enforcer or in Pacemaker</shortdesc>
  </parameter>
  <parameter name="socket" unique="0" required="0">
    <getopt mixed="--socket=[path]" />
    <content type="string" default="/run/enforcer/control.sock" />
    <shortdesc lang="en">Control socket of enforcerd</shortdesc>
  </parameter>
</parameters>
<actions>
  <action name="on" automatic="0" />
  <action name="off" />
  <action name="status" />
  <action name="monitor" />
  <action name="metadata" />
  <action name="validate-all" />
</actions>
</resource-agent>
"""


class _Parser(Parser):
    def error(self, message: str) -> NoReturn:
        raise UsageError(message, hint=f"{NAME} --help")


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the agent, and return the exit status."""
    words = sys.argv[1:] if arguments is None else arguments
    try:
        return _run_action(_parse_flags(words) if words else _parse_lines(sys.stdin or ()))
    except KeyboardInterrupt:
        return INTERRUPTED
    except (EnforcerError, OSError, UnicodeError) as error:
        hint = f"\n  hint: {for_terminal(error.hint, 2048)}" if isinstance(error, EnforcerError) and error.hint else ""
        print(f"{NAME}: {for_terminal(str(error), 2048)}{hint}", file=sys.stderr)
        return FAILED


def _parse_flags(words: Sequence[str]) -> dict[str, str]:
    parser = _Parser(
        prog=NAME,
        description="Evict a node from the LUNs that mount-enforcer reserves.",
        epilog=f"example: {NAME} --action status --plug node-2",
    )
    parser.add_argument("-o", "--action", default="", help=f"{', '.join(ACTIONS)} (default: off)")
    parser.add_argument("-n", "--plug", default="", metavar="NODE", help="the node, as enforcer or Pacemaker calls it")
    parser.add_argument("--socket", default="", metavar="PATH", help="the daemon's socket, if not the one in run_dir")
    parser.add_argument("-V", "--version", action="version", version=f"{NAME} {__version__}")
    return vars(parser.parse_args(words))


def _parse_lines(lines: Iterable[str]) -> dict[str, str]:
    """Parse ``name=value`` lines. Pacemaker adds parameters, so an unknown one is no error."""
    pairs = (line.partition("=") for line in lines)
    return {name.strip(): value.strip().strip('"') for name, _, value in pairs}


def _run_action(parameters: Mapping[str, str]) -> int:
    """Run the action that the parameters name. Raises EnforcerError."""
    action = parameters.get("action", "").lower() or "off"
    node = parameters.get("plug") or parameters.get("port") or parameters.get("nodename")
    # Pacemaker always gives its own name as nodename. The plug differs only if pcmk_host_map has translated it.
    target = {"node": node, **({"by_manager": True} if node == parameters.get("nodename") else {})}
    client = ControlClient(parameters.get("socket") or control_socket(), timeout=DAEMON_TIMEOUT_S)
    if action not in ACTIONS:
        raise UsageError(f"there is no action {action}", hint=f"choose from {', '.join(ACTIONS)}")
    if action == "metadata":
        print(METADATA, end="")
    elif action == "monitor":
        client.ask("evict-status")
    elif action == "validate-all":
        pass  # no parameter is required before there is a node to fence
    elif not node:
        raise UsageError(f"the action {action} needs a node", hint="give --plug NODE")
    elif action == "on":
        print(f"Success: {for_terminal(node)} may join again as soon as its old uses have ended")
    elif action == "status":
        off = client.ask("evict-status", target).get("off") is True
        print(f"Status: {'OFF' if off else 'ON'}")
        return IS_OFF if off else OK
    else:
        _evict(client, node, target)
    return OK


def _evict(client: ControlClient, node: str, target: Mapping[str, object]) -> None:
    answer = client.ask("evict", target)
    if answer.get("open") != {}:
        raise EnforcerError("the daemon's answer proves nothing", hint="are both programs of the same version?")
    luns = ", ".join(texts(answer, "evicted"))
    print(f"Success: {for_terminal(node)} {f'is evicted from {luns}' if luns else 'has no LUN to write to'}")


if __name__ == "__main__":
    sys.exit(main())
