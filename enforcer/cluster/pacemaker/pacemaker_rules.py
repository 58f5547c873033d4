# SPDX-License-Identifier: GPL-2.0-or-later
"""Pure rules that turn Pacemaker's state into an opinion on one use.

The traps that it knows (each was seen, and each is a test):

- A node that was lost reads ``online=false unclean=false`` where stonith is off, and what ran on it ``Stopped``, while
  it may have everything mounted still. ``expected_up`` distinguishes it from one that left in good order or was fenced.
- Two nodes are quorate on both sides of a cut. So without stonith both must be there.
- Without stonith, or without startup-fencing, a node that nobody has seen since the others started reads like one that
  was shut down. A lease store still has its leases; without one, all nodes must be there.
- With ``no-quorum-policy=ignore`` each side of a cut acts, so only fencing keeps them apart. For a moment after the cut
  the state still shows the other side online, and nobody unclean.
- Virtual machines and containers of the cluster are listed like nodes, and offline as long as they are stopped.
- A fencing stays "pending" if the node that asked for it is lost, until that node is back (the merging of histories in
  daemons/fenced/fenced_history.c of Pacemaker 2.1.5 and 3.0.0). Whether its target must be fenced is in the state.
- Between the loss of a node and its fencing its resource still reads ``Started`` on it. That fencing is awaited is the
  better answer, so it comes first.
"""

from __future__ import annotations

from dataclasses import replace

from enforcer.cluster.pacemaker import local_work
from enforcer.cluster.pacemaker import pacemaker_resources as resources
from enforcer.cluster.pacemaker.pacemaker_resources import ClusterContext
from enforcer.cluster.pacemaker.pacemaker_state import ClusterState, PacemakerNode, ignores_quorum
from enforcer.cluster.view import Opinion, OpinionKind, UseQuery


def decide(context: ClusterContext, use: UseQuery) -> Opinion:
    """Return the opinion on one use in this context."""
    found = resources.matching_resources(context, use)
    if use.leased:
        return local_work.judge_under_lease(context, use, found)
    return replace(_judge_new_use(context, use, found), by_volume=local_work.moves_by_volume(context, found))


def _judge_new_use(context: ClusterContext, use: UseQuery, found: list[resources.ResourceMatch]) -> Opinion:
    me = context.me
    if me is None:
        return _objection("Pacemaker does not know this node")
    problem = membership_objection(context, me) or lost_node_objection(context)
    stop = resources.judge_stop(context, me, use, found)
    if stop is not None:
        # A stop that fails only makes it worse. The next start waits for this stop, or for the fencing of this node.
        is_awaited = context.state.stonith or (context.votes.quorate and lost_node_objection(context) is None)
        is_blind = me.unclean or any(m.unclean and not m.expected_up for m in context.state.members)  # as after a boot
        vouches = problem is None or (is_awaited and not is_blind and not context.lease_store)
        return stop if vouches else replace(stop, kind=OpinionKind.NO_OBJECTION)
    if problem is not None:
        is_settled = (_is_quorate(context) or _relies_on_fencing(context)) and me.online and not me.pending
        return replace(problem, may_pass=bool(problem.holder) or not is_settled)
    if found:
        opinion = resources.judge(context, me, use, found)
        if opinion.kind is not OpinionKind.VOUCHES:
            opinion = local_work.vouch_for_local_work(context, me, use, found) or opinion
        return opinion
    return Opinion(OpinionKind.NO_OBJECTION, "Pacemaker does not manage it")


def membership_objection(context: ClusterContext, me: PacemakerNode) -> Opinion | None:
    """Return the objection if this node may not act at all."""
    if not _is_quorate(context) and not _relies_on_fencing(context):
        votes = context.votes
        return _objection(f"no quorum: {votes.total} of {votes.expected} votes", "corosync-quorumtool -s")
    if me.unclean:
        return _objection("this node is unclean: the cluster is about to fence it", "crm_mon -1")
    if not me.online or me.pending:
        return _objection("this node has not joined the cluster yet", "crm_mon -1")
    if context.state.leaving or me.leaving:
        return _objection("Pacemaker is shutting down on this node", "systemctl start pacemaker")
    return None if _is_quorate(context) else lost_node_objection(context)


def present_peers(context: ClusterContext) -> frozenset[str]:
    """Name the other nodes if the cluster has a quorum, and all are online and healthy; else none."""
    me, members, votes = context.me, context.state.members, context.votes
    is_whole = _is_quorate(context) and votes.total >= votes.expected and all(m.online for m in members)
    if me is None or not is_whole or membership_objection(context, me) or lost_node_objection(context):
        return frozenset()
    return frozenset(m.name for m in members if m is not me)


def is_quorum_waived(context: ClusterContext) -> bool:
    """Return True if this side may act without a quorum, as all others were fenced or left in order."""
    return _relies_on_fencing(context) and lost_node_objection(context) is None


def _is_quorate(context: ClusterContext) -> bool:
    return context.votes.quorate and context.state.with_quorum


def _relies_on_fencing(context: ClusterContext) -> bool:
    """Return True if Pacemaker knows that it has no quorum, ignores that, and fences unseen nodes."""
    state = context.state
    voters = sum(m.online and m.id.isdigit() for m in state.members)  # a remote node has its name for an id
    is_current = not state.with_quorum and voters <= context.votes.total
    return is_current and ignores_quorum(state) and state.stonith and context.configuration.startup_fencing


def lost_node_objection(context: ClusterContext) -> Opinion | None:
    """Return the objection if a node that the cluster has lost may still write."""
    state, votes = context.state, context.votes
    lost = {m.name for m in state.members if m.unclean or (not m.online and m.expected_up)}
    if state.stonith:  # otherwise nobody ends what was begun before, and Pacemaker calls it pending for ever
        lost |= {f.node for f in state.fencings if not f.done and not f.abandoned}
    if lost:
        names = sorted(lost)
        remedy = f"when it is off for certain: stonith_admin --confirm {names[0]}" if state.stonith else "crm_mon -1"
        return Opinion(OpinionKind.OBJECTS, f"fencing not confirmed for {', '.join(names)}", remedy, names[0])
    away = sorted(m.name for m in state.members if not m.online and not _stopped_inside(m, state))
    blind = not state.stonith or not context.configuration.startup_fencing
    if blind and votes.two_node and (away or votes.total < votes.expected):
        absent = ", ".join(away) or "the other node"
        return _objection(
            f"{absent} is away, and of two nodes without stonith both sides are quorate", "enable stonith"
        )
    if blind and away and not context.lease_store:
        return _objection(
            f"{', '.join(away)} is away, and without stonith nothing proves that it is off", "enable stonith"
        )
    return None


def _stopped_inside(member: PacemakerNode, state: ClusterState) -> bool:
    """True for a virtual machine or a container that the cluster itself has stopped, or not started yet."""
    found = [r for r in state.running if r.id == member.inside] if member.inside else []
    return bool(found) and all(r.role == "Stopped" and not r.failed and not r.blocked for r in found)


def _objection(reason: str, remedy: str = "") -> Opinion:
    return Opinion(OpinionKind.OBJECTS, reason, remedy)
