# SPDX-License-Identifier: GPL-2.0-or-later
"""The arguments of the verbs that recover and maintain a cluster."""

from __future__ import annotations

from enforcer.util.argparser import Parser, path

_SETTINGS = "/etc/enforcer/enforcer.toml"
_FENCE_CONFIRM_HELP = "confirm that a node was fenced, so that its leases may be taken over"
_FENCE_RUN_HELP = "power off a node with its fence agent, so that its leases may be taken over"
_STORE_REBUILD_HELP = "rebuild a restored etcd from what the nodes really use"
_STORE_CONFIRM_HELP = "switch this node to the new cluster or store in its settings"
_NEW_SESSION_HELP = "replace this node's session in etcd, to apply a changed ttl"
_VETO_CLEAR_HELP = "clear a veto caused by another machine's mark on a disk"
_RESERVATION_TEST_HELP = "test reservations on an idle LUN, and print the setting for it"
_RESERVATION_CLEAR_HELP = "remove the keys of mount-enforcer from a LUN, without the daemon or the store"


def fence(parser: Parser) -> None:
    verbs = parser.add_subparsers(dest="action", metavar="ACTION", required=True)
    confirm = verbs.add_parser(
        "confirm",
        help=_FENCE_CONFIRM_HELP,
        description=f"{_FENCE_CONFIRM_HELP}. Do it only when you have seen that it is off.",
    )
    confirm.add_argument("node", metavar="NODE")
    confirm.add_argument("--boot-id", metavar="ID", help="id of the boot that ended")
    confirm.add_argument("--force", action="store_true", help="even if the node still looks alive")
    confirm.add_argument("-y", "--yes", action="store_true", help="do not ask, even on a terminal")
    confirm.add_argument("--json", action="store_true", help="print JSON")
    switch = verbs.add_parser("run", help=_FENCE_RUN_HELP, description=f"{_FENCE_RUN_HELP}. It is left off.")
    switch.add_argument("node", metavar="NODE")
    switch.add_argument("--alive", action="store_true", help="even if the node renews its session")
    switch.add_argument(
        "--was-off", action="store_true", help="accept 'already off' from its agent; first check its power yourself"
    )
    switch.add_argument("--json", action="store_true", help="print JSON")


def node(parser: Parser) -> None:
    verbs = parser.add_subparsers(dest="action", metavar="ACTION", required=True)
    listing = verbs.add_parser("list", help="show every node that the lease store knows")
    retire = verbs.add_parser("retire", help="make the lease store forget a node that is gone for good")
    retire.add_argument("name", metavar="NAME", help="a node without a session, whose leases are gone or fenced")
    for verb in (listing, retire):
        verb.add_argument("--json", action="store_true", help="print JSON")


def store(parser: Parser) -> None:
    verbs = parser.add_subparsers(dest="action", metavar="ACTION", required=True)
    rebuild = verbs.add_parser(
        "rebuild", help=_STORE_REBUILD_HELP, description=f"{_STORE_REBUILD_HELP}. Once, on any node."
    )
    rebuild.add_argument("--force", action="store_true", help="even if no node has noticed a restore")
    confirm = verbs.add_parser(
        "confirm", help=_STORE_CONFIRM_HELP, description=f"{_STORE_CONFIRM_HELP}. It restarts keeper and daemon."
    )
    confirm.add_argument("--force", action="store_true", help="even if another node holds its disks in the old store")
    new = verbs.add_parser(
        "new-session", help=_NEW_SESSION_HELP, description=f"{_NEW_SESSION_HELP}. The node must hold no lease."
    )
    for verb in (confirm, new):
        verb.add_argument("--config", type=path, metavar="FILE", help=f"settings, if not {_SETTINGS}")
    for verb in (rebuild, confirm, new):
        verb.add_argument("--json", action="store_true", help="print JSON")


def veto(parser: Parser) -> None:
    verbs = parser.add_subparsers(dest="action", metavar="ACTION", required=True)
    clear = verbs.add_parser(
        "clear", help=_VETO_CLEAR_HELP, description=f"{_VETO_CLEAR_HELP}. Do it only when that machine is off."
    )
    clear.add_argument("device", metavar="DEVICE", help="as the refusal names it")
    clear.add_argument("--json", action="store_true", help="print JSON")


def reservation(parser: Parser) -> None:
    verbs = parser.add_subparsers(dest="action", metavar="ACTION", required=True)
    test = verbs.add_parser(
        "test", help=_RESERVATION_TEST_HELP, description=f"{_RESERVATION_TEST_HELP}. It writes no data."
    )
    test.add_argument("device", metavar="DEVICE", help="a whole LUN, by any name")
    test.add_argument("--json", action="store_true", help="print JSON")
    clear = verbs.add_parser(
        "clear", help=_RESERVATION_CLEAR_HELP, description=f"{_RESERVATION_CLEAR_HELP}. It lists them, and asks first."
    )
    clear.add_argument("device", metavar="DEVICE", help="a whole LUN, by any name")
    clear.add_argument("--force", action="store_true", help="also remove the keys of other nodes")
    clear.add_argument("--yes", action="store_true", help="do not ask")
    clear.add_argument("--json", action="store_true", help="print JSON; the list and prompt go to standard error")
    clear.add_argument("--config", metavar="FILE", help="settings, if not /etc/enforcer/enforcer.toml")


def unlock(parser: Parser) -> None:
    parser.add_argument("--minutes", type=float, default=10.0, metavar="N", help="how long (default: 10); 0 ends it")
    parser.add_argument("--config", type=path, metavar="FILE", help=f"settings, if not {_SETTINGS}")
    parser.add_argument("--json", action="store_true", help="print JSON")


def off(parser: Parser) -> None:
    parser.add_argument("-y", "--yes", action="store_true", help="do not ask")
    _switch(parser, "off")


def on(parser: Parser) -> None:
    _switch(parser, "on")


def _switch(parser: Parser, state: str) -> None:
    parser.add_argument("--config", type=path, metavar="FILE", help=f"settings, if not {_SETTINGS}")
    parser.add_argument("--json", action="store_true", help="print JSON")
    parser.set_defaults(verb="switch", state=state)
