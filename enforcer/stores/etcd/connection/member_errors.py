# SPDX-License-Identifier: GPL-2.0-or-later
"""The errors of etcd members that can serve no request at all, and their remedies.

Such a member has not processed the request. So the next member may get it, even if it must not be carried out twice.

================================  ==========================================================================
the member                        says
================================  ==========================================================================
is a learner                      etcd 3.4 and 3.5: HTTP 503, etcd 3.6: HTTP 400 (rpctypes/error.go)
has just started                  the same statuses, until it knows the version of its cluster
has no JSON gateway               HTTP 404 as plain text (``--enable-grpc-gateway=false``)
is asked at its peer port         the same
speaks gRPC alone at this URL     a frame of HTTP/2 (``--listen-client-http-urls`` names the others)
has no space left                 HTTP 429, to writes alone, until somebody ends its alarm
================================  ==========================================================================
"""

from __future__ import annotations

from typing import NamedTuple

NOT_FOUND = 404


class MemberProblem(NamedTuple):
    """The reason for which a member cannot serve us.

    ``remedy`` is "" if the problem passes by itself.
    """

    reason: str
    remedy: str = ""
    is_full: bool = False


def free_space_commands(revision: int | str = "REVISION") -> str:
    """Return the commands that free space in a full database.

    Without ``--physical``, the compaction may end after the next command.
    """
    return f"etcdctl compact --physical {revision}; etcdctl defrag --cluster; etcdctl alarm disarm"


ONLY_GRPC = MemberProblem(
    "it speaks gRPC alone at this address",
    "put the URLs of etcd's --listen-client-http-urls into [store] endpoints of enforcer.toml",
)
_NO_GATEWAY = MemberProblem(
    "this is not a client port of etcd, or its JSON gateway is off",
    "name the client URL (usually port 2379), not the peer URL (2380); "
    "if it is the client URL, start every member of etcd with --enable-grpc-gateway=true",
)
_LEARNER = MemberProblem(
    "it is a learner, which serves no clients",
    "etcdctl member promote ID, or take it out of [store] endpoints in enforcer.toml",
)
_BY_TEXT = {
    "rpc not supported for learner": _LEARNER,
    "etcdserver: not capable": MemberProblem("it has just started"),
    "database space exceeded": MemberProblem("its database is full", free_space_commands(), is_full=True),
}


def member_problem(status: int, code: int, text: str) -> MemberProblem | None:
    """Return the member's problem that an error answer shows; None if it is about the request.

    ``code``: gRPC's, or -1 if there is none.
    """
    if status == NOT_FOUND and code == -1:
        return _NO_GATEWAY
    return next((found for part, found in _BY_TEXT.items() if part in text), None)
