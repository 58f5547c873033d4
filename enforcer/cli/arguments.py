# SPDX-License-Identifier: GPL-2.0-or-later
"""The command line's parser: every verb with its summary, its example and its arguments.

It stands apart from the verbs, so that a help text loads none of them, and a verb none of the others.
"""

from __future__ import annotations

from argparse import SUPPRESS

from enforcer import __version__
from enforcer.cli import recovery_arguments as _recovery
from enforcer.cli.recovery_arguments import _SETTINGS, _VETO_CLEAR_HELP
from enforcer.model.effect import Effect
from enforcer.util.argparser import Parser, _columns, count, path

TYPE_CHECKING = False  # typing itself would take a third of an interpreter's start
if TYPE_CHECKING:
    from collections.abc import Callable

_LEASE_RUN_HELP = "run a command on one node of the cluster at a time"
_SANLOCK_HELP = "format a shared disk as the lease store of a cluster"
_DIRS_HELP = "instead of /usr/lib/enforcer/policy.d and /etc/enforcer/policy.d; may be repeated"
_FILES_HELP = "read this log instead of this node's, - for the standard input; may be repeated"

_USES = ("mount", "swap", "write-open", "dm-load", "loop")  # what ``on`` of a rule may hold
_GROUPS = {  # in the order of the help text
    "See the current state": ("status", "who", "uses", "top", "events", "metrics"),
    "Find out what happened": ("explain", "audit"),
    "Use disks and leases": ("mount", "umount", "drain", "handover", "lease"),
    "Recover and maintain": ("fence", "node", "store", "veto", "reservation", "unlock", "off", "on"),
    "Set up and configure": ("setup", "policy", "config", "sanlock"),
    "Check the installation": ("doctor", "selftest", "witness", "report", "version"),
}


class _TopParser(Parser):
    """Lists the verbs by task, which argparse cannot do."""

    def format_usage(self) -> str:
        """Add where the verbs are listed, because an error shows only this."""
        return f"{super().format_usage()}begin with: enforcer status; all verbs: enforcer --help\n"

    def format_help(self) -> str:
        """Insert the groups below the line ``VERB``."""
        from textwrap import wrap

        longest = max(map(len, VERBS))
        width = max(_columns() - longest - 7, 20)
        lines = []
        for task, names in _GROUPS.items():
            lines += ["", f"{task}:"]
            for name in names:
                for row, text in enumerate(wrap(VERBS[name][0], width)):
                    lines.append(f"{'' if row else name:{longest}}  {text}")
        # One indented block, empty lines included: scripts find the verbs in it as in argparse's own list.
        block = "".join(f"    {line}\n" for line in lines)
        return super().format_help().replace("\n  VERB\n", f"\n  VERB\n{block}")


def parser(first_word: str = "") -> Parser:
    """Build the parser. ``verb`` in its result names the command module to run.

    If the first word that was typed is a verb, the others are left out, because their parsers take long to build.
    """
    common = Parser(add_help=False, argument_default=SUPPRESS)
    common.add_argument("--socket", type=path, metavar="PATH", help="the daemon's socket, if not the one in run_dir")
    common.add_argument("--debug", action="store_true", help="show tracebacks")
    top = _TopParser(
        prog="enforcer",
        description="Who mounts what on this cluster node, who may not, and why.",
        epilog="example: mount /dev/sdb1 /srv; enforcer explain last",
        parents=[common],
    )
    top.add_argument("--version", action="version", version=f"enforcer {__version__}")
    top.anywhere = ("--socket", "--debug")
    verbs = top.add_subparsers(dest="verb", metavar="VERB", required=True, parser_class=Parser)
    for name in [first_word] if first_word in VERBS else VERBS:
        summary, example, arguments = VERBS[name]
        verb = verbs.add_parser(
            name,
            description=summary[:1].upper() + summary[1:] + ".",
            epilog=f"example: {example}",
            parents=[common],
        )
        arguments(verb)
    return top


def _log_selection(parser: Parser) -> None:
    """Add the options that select which records are read."""
    parser.add_argument("--file", action="append", type=path, help=_FILES_HELP)
    parser.add_argument("--cluster", action="store_true", help="read the logs of all nodes, over ssh")
    parser.add_argument("--since", metavar="TIME", help="2h, 12:00, yesterday, '2026-11-22 12:00'")
    parser.add_argument("--until", metavar="TIME", help="same formats as --since")


def _audit(parser: Parser) -> None:
    parser.usage, parser.gathers = "%(prog)s [summary | timeline [LUN] | ready RULE] [OPTION]...", "view"
    views = "summary: what was refused; timeline: who held what when; ready: can a rule enforce; none: the records"
    parser.add_argument("view", nargs="*", metavar="VIEW", help=views)
    parser.add_argument("-f", "--follow", action="store_true", help="keep printing new records")
    parser.add_argument("-n", "--lines", type=count, metavar="N", help="only the last N matching records")
    parser.add_argument("-r", "--reverse", action="store_true", help="the newest first")
    parser.add_argument("--verify", action="store_true", help="check the hash chain, rotated files included")
    _log_selection(parser)
    parser.add_argument("--at", metavar="TIME", help="only the minute that begins at TIME")
    only = parser.add_argument_group("filters", "A record must match all. Repeat one to match either value.")
    only.add_argument("--effect", action="append", type=str.lower, choices=[str(effect) for effect in Effect])
    only.add_argument(
        "--device", action="append", metavar="MASK", help="any name of a disk, or a mount point; * is a wildcard"
    )
    only.add_argument("--rule", action="append", metavar="ID", help="decided by this rule or default")
    only.add_argument("--holder", action="append", metavar="NODE", help="refused because of this node")
    only.add_argument("--caller", action="append", metavar="MASK", help="requested by this program or unit")
    only.add_argument("--kind", action="append", type=str.lower, help="mount, write-open, conflict, 'fence-*' ...")
    only.add_argument("--node", action="append", help="written by this node")
    only.add_argument("-g", "--grep", metavar="PATTERN", help="a regular expression; in lower case it ignores case")
    only.add_argument("-b", "--boot", nargs="?", const="", metavar="ID", help="this boot; -1 the one before; or an id")
    only.add_argument("--node-pid", action="append", type=int, metavar="PID", help="requested by this process")
    form = parser.add_mutually_exclusive_group()
    form.add_argument("--json", action="store_true", help="print JSON: one record per line, or one view")
    form.add_argument("--csv", action="store_true", help="print the records as CSV")
    form.add_argument("--html", type=path, metavar="FILE", help="write the views to an HTML page")
    parser.add_argument("--wide", action="store_true", help="show more columns, and do not truncate")
    parser.add_argument("--columns", metavar="LIST", help="such as time,what,holder; +target adds to the defaults")
    parser.add_argument("--no-pager", action="store_true", help="do not use a pager")


def _top(parser: Parser) -> None:
    parser.add_argument("--once", action="store_true", help="print once and exit, as without a terminal")
    parser.add_argument("--file", action="append", type=path, help="read this log instead of this node's")
    parser.add_argument("--json", action="store_true", help="print JSON")


def _metrics(parser: Parser) -> None:
    form = parser.add_mutually_exclusive_group()
    form.add_argument("--output", type=path, metavar="FILE", help="replace this file atomically")
    form.add_argument("--json", action="store_true", help="print JSON")


def _events(parser: Parser) -> None:
    parser.add_argument("--now", action="store_true", help="print the current state and exit")
    parser.add_argument("--json", action="store_true", help="print one JSON object per line; see enforcer(8)")


def _explain(parser: Parser) -> None:
    parser.add_argument("id", metavar="ID", help="the event id from a refusal, or: last")
    parser.add_argument("--json", action="store_true", help="print the record as JSON")
    parser.add_argument("--file", action="append", type=path, help=_FILES_HELP)


def _who(parser: Parser) -> None:
    parser.add_argument(
        "name",
        nargs="?",
        metavar="DEVICE|NAME",
        help="a device, a node, or a name that who prints; vg:NAME for a group",
    )
    parser.add_argument(
        "--cluster", action="store_true", help="what every node has mounted: where, since when, by whom"
    )
    parser.add_argument("-v", "--verbose", action="store_true", help="show each lease, device, node and key")
    parser.add_argument("--json", action="store_true", help="print JSON")


def _handover(parser: Parser) -> None:
    parser.add_argument("volume", metavar="DISK", help="GROUP/VOLUME, a LUN or a partition that one process has open")
    parser.add_argument("--to", required=True, metavar="NODE", help="the node where the same program may also open it")
    parser.add_argument("--json", action="store_true", help="print JSON")


def _uses(parser: Parser) -> None:
    parser.add_argument(
        "subject", metavar="PATH|DEVICE", help="a mount point, a path below it, or a device by any name"
    )
    parser.add_argument("--json", action="store_true", help="print JSON")


def _umount(parser: Parser) -> None:
    parser.add_argument("target", metavar="TARGET", help="a mount point, or a device by any name")
    do = parser.add_mutually_exclusive_group()
    do.add_argument("--plan", action="store_true", help="print the plan, and do nothing")
    do.add_argument("--confirm", metavar="DIGEST", help="run the plan only if it has this digest")
    parser.add_argument("--release", action="store_true", help="also stop the unused layers below, to free its lease")
    parser.add_argument("--migrate", action="store_true", help="move its cluster resources to another node")
    parser.add_argument("--wait", type=float, default=120.0, metavar="SECONDS", help="limit per step (default: 120)")
    parser.add_argument("--json", action="store_true", help="print JSON")


def _mount(parser: Parser) -> None:
    parser.add_argument("names", nargs="+", metavar="DEVICE|DIRECTORY", help="both, or one that is in fstab")
    parser.add_argument("-t", "--type", default="", metavar="TYPE", help="as for mount(8)")
    parser.add_argument("-o", "--options", default="", metavar="OPTIONS", help="as for mount(8)")
    parser.add_argument("--prepare-only", action="store_true", help="run the steps, but do not mount")
    parser.add_argument("--json", action="store_true", help="print JSON")


def _only_json(parser: Parser) -> None:
    parser.add_argument("--json", action="store_true", help="print JSON")


def _status(parser: Parser) -> None:
    parser.add_argument("-v", "--verbose", action="store_true", help="also show ids, versions and the keeper's state")
    parser.add_argument("--counters", action="store_true", help="also show the counts of requests and records")
    parser.add_argument("--cluster", action="store_true", help="show every node of the cluster, and all their findings")
    parser.add_argument("--check", action="store_true", help="print and exit as a monitoring plug-in does")
    _only_json(parser)


def _drain(parser: Parser) -> None:
    parser.add_argument("--wait", type=float, default=60.0, metavar="SECONDS", help="how long to try (default: 60)")
    parser.add_argument("--json", action="store_true", help="print JSON")


def _lease(parser: Parser) -> None:
    verbs = parser.add_subparsers(dest="action", metavar="ACTION", required=True)
    run = verbs.add_parser(
        "run", help=_LEASE_RUN_HELP, description=f"{_LEASE_RUN_HELP}. It ends before another node may begin."
    )
    acquire = verbs.add_parser("acquire", help="acquire a lease, and keep it until you release it")
    release = verbs.add_parser("release", help="release a lease; a command that runs under it ends first")
    listing = verbs.add_parser("list", help="show which node holds which lease")
    for verb in (run, acquire, release):
        verb.add_argument("name", metavar="NAME", help="any name, the same on all nodes")
    for verb in (run, acquire):
        verb.add_argument("--wait", type=float, default=0.0, metavar="SECONDS", help="time to wait (default: 0)")
        verb.add_argument(
            "-E",
            "--conflict-exit-code",
            type=int,
            metavar="N",
            help="exit status if a live holder has the lease (default: 1)",
        )
    run.takes_command, run.usage = True, "%(prog)s [-h] [--wait SECONDS] [-E N] NAME -- COMMAND ..."
    release.add_argument("--token", type=int, metavar="N", help="only if the lease still has this token")
    for verb in (acquire, release, listing):
        verb.add_argument("--json", action="store_true", help="print JSON")


def _sanlock(parser: Parser) -> None:
    verbs = parser.add_subparsers(dest="action", metavar="ACTION", required=True)
    init = verbs.add_parser(
        "init", help=_SANLOCK_HELP, description=f"{_SANLOCK_HELP}. Once, on one node; sanlock must run."
    )
    init.add_argument("device", metavar="DEVICE", help="blank, and the same disk on all nodes")
    init.add_argument("--config", metavar="FILE", help="settings, if not /etc/enforcer/enforcer.toml")
    init.add_argument("--sanlock-socket", metavar="PATH", help="sanlock's socket, if not the default")
    init.add_argument("--json", action="store_true", help="print JSON")


def _policy(parser: Parser) -> None:
    verbs = parser.add_subparsers(dest="action", metavar="ACTION", required=True)
    check = verbs.add_parser("check", help="print every mistake with file and line; exit 6 if any")
    check.add_argument("places", nargs="*", type=path, metavar="DIR|FILE", help=_DIRS_HELP)
    check.add_argument("--dir", action="append", type=path, metavar="DIR|FILE", help="same as the argument")
    check.add_argument("--strict", action="store_true", help="exit 6 for warnings too")
    test = verbs.add_parser("test", help="run case files: requests and their expected verdicts")
    test.add_argument("cases", nargs="+", type=path, metavar="CASES", help="TOML files or directories")
    test.add_argument("--dir", action="append", type=path, metavar="DIR|FILE", help=_DIRS_HELP)
    show = verbs.add_parser("show", help="print the rules in evaluation order")
    show.add_argument("rule", nargs="?", metavar="ID|DIR", help="one rule, in full; or as --dir")
    show.add_argument("--dir", action="append", type=path, metavar="DIR|FILE", help=_DIRS_HELP)
    which = verbs.add_parser("which", help="show which rule matches a device now, and why the others do not")
    which.add_argument("device", metavar="DEVICE", help="sdb, /dev/mapper/mpatha, a link to it, vg/lv, or its WWN")
    which.add_argument("--on", choices=_USES, default="mount", help="the use (default: mount)")
    which.add_argument("--fstype", default="", metavar="TYPE", help="filesystem type, such as ext4")
    which.add_argument("--target", default="", metavar="DIR", help="mount point, such as /srv/db")
    which.add_argument("--dir", action="append", type=path, metavar="DIR|FILE", help=_DIRS_HELP)
    reload = verbs.add_parser("reload", help="reload the policy files, all or nothing")
    generate = verbs.add_parser("generate", help="print a first policy for this node's disks; it refuses nothing")
    generate.add_argument("--new", action="store_true", help="only the rules that the installed policy lacks")
    replay = verbs.add_parser("replay", help="judge recorded requests by another policy, and show what would change")
    replay.add_argument("places", nargs="*", type=path, metavar="DIR|FILE", help=_DIRS_HELP)
    replay.add_argument("--dir", action="append", type=path, metavar="DIR|FILE", help="same as the argument")
    _log_selection(replay)
    promote = verbs.add_parser("promote", help="change a rule from mode audit to enforce, and reload")
    rules = promote.add_mutually_exclusive_group(required=True)
    rules.add_argument("rule", nargs="?", metavar="RULE")
    rules.add_argument("--all", action="store_true", help="each that would have refused nothing; exit 1 if one is left")
    _log_selection(promote)
    promote.add_argument(
        "--dir", action="append", type=path, metavar="DIR|FILE", help=f"{_DIRS_HELP}; nothing is reloaded"
    )
    simulate = verbs.add_parser("simulate", help="show what would happen to each lease if a node died now")
    simulate.add_argument(
        "--down", action="append", required=True, metavar="NODE", help="the node to assume dead; may be repeated"
    )
    for verb in (check, test, show, which, reload, generate, replay, promote, simulate):
        verb.add_argument("--json", action="store_true", help="print JSON")


def _config(parser: Parser) -> None:
    verbs = parser.add_subparsers(dest="action", metavar="ACTION", required=True)
    check = verbs.add_parser("check", help="print every mistake with file and line; exit 6 if any")
    named = check.add_mutually_exclusive_group()
    named.add_argument("file", nargs="?", type=path, metavar="FILE", help=f"check this instead of {_SETTINGS}")
    named.add_argument("--config", type=path, metavar="FILE", help="same as the argument")
    check.add_argument("--json", action="store_true", help="print JSON: the mistakes, and what is in force")


def _setup(parser: Parser) -> None:
    parser.add_argument("--root", type=path, metavar="DIR", help="put the files below DIR, and change nothing else")
    parser.add_argument("--prefix", type=path, metavar="DIR", help="with --root: where bin/python3 will be on the node")
    parser.add_argument("--boot-option", action="store_true", help="only add bpf to lsm= in the boot loader's settings")
    parser.add_argument("--pair", metavar="DEVICE", help="only make this one of two nodes, with leases on that disk")
    parser.add_argument("--host-id", type=count, metavar="N", help="with --pair: 1 on the first node, 2 on the other")
    parser.add_argument(
        "--reserve", action="append", metavar="MASK", help="with --pair: LUNs with data; may be repeated"
    )
    parser.add_argument(
        "--io-timeout", metavar="TIME", help="with --pair: a third of the storage's longest failover (default: 2s)"
    )
    parser.add_argument("--kubernetes", action="store_true", help="only keep this node's leases in its cluster's API")
    parser.add_argument("--kubeconfig", type=path, metavar="FILE", help="with --kubernetes: the kubelet's kubeconfig")
    parser.add_argument("--audit", action="store_true", help="begin with a trial, in which nothing is refused")
    parser.add_argument(
        "--exempt", action="append", metavar="DISK", help="a disk that all nodes write by design; may be repeated"
    )
    parser.add_argument("--fstab", action="store_true", help="only note the lines of fstab that need a lease")
    parser.add_argument("--dir", type=path, action="append", metavar="DIR", help="only for checks: use this policy")
    hold = parser.add_mutually_exclusive_group()
    hold.add_argument("--hold", action="store_true", help="only switch the hold on, and rebuild each initramfs")
    hold.add_argument("--no-hold", action="store_true", help="only switch the hold off, and remember that")
    parser.add_argument("--yes", action="store_true", help="do not ask")
    parser.add_argument("--json", action="store_true", help="print JSON")
    etcd = parser.add_argument_group("leases in etcd")
    etcd.add_argument("--etcd", nargs="+", action="extend", metavar="URL", help="only join a cluster at these members")
    etcd.add_argument("--cluster", metavar="NAME", help="the cluster's name, the same on all nodes")
    etcd.add_argument("--new", action="store_true", help="create the cluster (first node only)")
    etcd.add_argument("--ca", type=path, metavar="FILE", help="for https: the CA that signs the members' certificates")
    etcd.add_argument("--cert", type=path, metavar="FILE", help="this node's certificate, if etcd requires one")
    etcd.add_argument("--key", type=path, metavar="FILE", help="the private key of that certificate")
    etcd.add_argument("--server-name", metavar="NAME", help="the name in the members' certificates, if not their hosts")
    etcd.add_argument("--username", metavar="USER", help="the etcd user, if etcd requires a login")
    etcd.add_argument("--password-file", type=path, metavar="FILE", help="a private file with that user's password")
    etcd.add_argument("--config", type=path, metavar="FILE", help="with --dry-run: judge by these settings")
    etcd.add_argument("--dry-run", action="store_true", help="only show what would change; also with --fstab, --hold")


def _doctor(parser: Parser) -> None:
    parser.add_argument("--strict", action="store_true", help="exit 6 if settings, policy or store fail a check")
    parser.add_argument("--config", type=path, metavar="FILE", help=f"settings, if not {_SETTINGS}")
    parser.add_argument("--json", action="store_true", help="print JSON")


def _report(parser: Parser) -> None:
    parser.add_argument("--output", type=path, metavar="FILE", help="a new file, if not enforcer-report-HOST-TIME.txt")
    parser.add_argument("--config", type=path, metavar="FILE", help=f"settings, if not {_SETTINGS}")
    parser.add_argument("--json", action="store_true", help="print JSON")


def _witness(parser: Parser) -> None:
    parser.add_argument("--seconds", type=float, metavar="N", help="stop after N seconds instead of at Ctrl-C")
    parser.add_argument(
        "--compare",
        nargs="?",
        type=path,
        const=True,
        metavar="AUDITLOG",
        help="compare with this audit log (default: this node's)",
    )
    parser.add_argument("--seen", type=path, metavar="FILE", help="compare saved --json output instead of tracing")
    parser.add_argument("--json", action="store_true", help="print one JSON object per system call")


def _version(parser: Parser) -> None:
    parser.add_argument("--json", action="store_true", help="print JSON")


VERBS: dict[str, tuple[str, str, Callable[[Parser], None]]] = {
    "audit": (
        "show, summarize, follow or verify the audit log",
        "enforcer audit --since 2h --effect refuse --device 'wwn-*'",
        _audit,
    ),
    "top": ("show leases, waiting callers and the latest refusals, live", "enforcer top", _top),
    "metrics": ("print metrics for Prometheus", "enforcer metrics --output enforcer.prom", _metrics),
    "events": (
        "print this node's mounts and leases, then follow changes",
        "enforcer events --json",
        _events,
    ),
    "explain": ("explain why a request was permitted or refused", "enforcer explain E-1a2b3c-17", _explain),
    "who": ("show who holds what, or the details of one device", "enforcer who /dev/sdb1", _who),
    "uses": ("list what uses a filesystem or device on this node", "enforcer uses /srv/db", _uses),
    "mount": ("run the rule's preparation steps, then mount", "enforcer mount /srv/db", _mount),
    "umount": ("stop the services that use a filesystem, then unmount it", "enforcer umount /srv/db", _umount),
    "status": (
        "show whether this node is protected, and what needs attention",
        "enforcer status --json",
        _status,
    ),
    "handover": (
        "hand a guest's disk over to another node for live migration",
        "enforcer handover vg/vm-1 --to node-2",
        _handover,
    ),
    "drain": (
        "unmount this node's guarded disks and release its leases",
        "enforcer drain --wait 30",
        _drain,
    ),
    "fence": (
        "fence a node, or confirm that it is off, to free its leases",
        "enforcer fence confirm node-1 --boot-id 1a2b3c4d-0000-4000-8000-000000000000",
        _recovery.fence,
    ),
    "lease": (
        "run a command under a named lease, or acquire or release one",
        "enforcer lease run --wait 60 nightly-backup -- /usr/local/bin/backup --all",
        _lease,
    ),
    "node": ("list the nodes of the cluster, or retire one", "enforcer node retire node-3", _recovery.node),
    "store": (
        "rebuild a restored etcd, switch cluster, or replace a session",
        "enforcer store rebuild",
        _recovery.store,
    ),
    "veto": (_VETO_CLEAR_HELP, "enforcer veto clear /dev/sdb1", _recovery.veto),
    "reservation": (
        "test reservations on an idle LUN, or clear its keys",
        "enforcer reservation test /dev/mapper/mpatha",
        _recovery.reservation,
    ),
    "sanlock": (_SANLOCK_HELP, "enforcer sanlock init /dev/disk/by-id/wwn-0x6001405a8c6d1b2f", _sanlock),
    "policy": (
        "generate, check, test, show, promote or reload the policy",
        "enforcer policy check && enforcer policy test cases.toml && enforcer policy reload",
        _policy,
    ),
    "config": ("check enforcer.toml without starting anything", "enforcer config check", _config),
    "doctor": ("check the kernel, settings, policy and lease store", "enforcer doctor", _doctor),
    "selftest": (
        "test that the gate refuses every use of a scratch device",
        "enforcer selftest",
        _only_json,
    ),
    "report": ("write one file for a bug report, without passwords or keys", "enforcer report", _report),
    "unlock": (
        "temporarily let root kill the daemons and change the gate",
        "enforcer unlock --minutes 30",
        _recovery.unlock,
    ),
    "off": ("switch the gate off until enforcer on, or the next boot", "enforcer off", _recovery.off),
    "on": ("switch the gate on again", "enforcer on && enforcer status", _recovery.on),
    "setup": (
        "set up this node for etcd, a sanlock pair or Kubernetes; after pip install, install the units",
        "enforcer setup --etcd https://192.0.2.1:2379 --ca /etc/enforcer/ca.pem --cluster san-1",
        _setup,
    ),
    "witness": (
        "trace mount system calls, and compare them with the audit log",
        "enforcer witness --seconds 3600 --compare",
        _witness,
    ),
    "version": ("print the version", "enforcer version", _version),
}
