# SPDX-License-Identifier: GPL-2.0-or-later
"""What Pacemaker's state means for one use: a pure function.

The traps that it knows (each was seen, and each is a test):

- A node that was lost reads ``online=false unclean=false`` where stonith is off, and what ran on it ``Stopped``, while
  it may have everything mounted still. ``expected_up`` tells it from one that left in good order or was fenced.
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
from enforcer.cluster.pacemaker.pacemaker_resources import Picture
from enforcer.cluster.pacemaker.pacemaker_state import ClusterState, Member, ignores_quorum
from enforcer.cluster.view import Opinion, Stance, Use


def decide(picture: Picture, use: Use) -> Opinion:
    """The opinion about one use, by this picture."""
    found = resources.meeting(picture, use)
    if use.leased:
        return local_work.under_lease(picture, use, found)
    return replace(_of_new_use(picture, use, found), by_volume=local_work.moves_by_volume(picture, found))


def _of_new_use(picture: Picture, use: Use, found: list[resources.Met]) -> Opinion:
    me = picture.me
    if me is None:
        return _objects("Pacemaker does not know this node")
    trouble = membership(picture, me) or unproven(picture)
    stop = resources.stopping(picture, me, use, found)
    if stop is not None:
        # A stop that fails only makes it worse. The next start waits for this stop, or for the fencing of this node.
        is_awaited = picture.state.stonith or (picture.votes.quorate and unproven(picture) is None)
        is_blind = me.unclean or any(m.unclean and not m.expected_up for m in picture.state.members)  # as after a boot
        vouches = trouble is None or (is_awaited and not is_blind and not picture.lease_store)
        return stop if vouches else replace(stop, stance=Stance.NO_OBJECTION)
    if trouble is not None:
        is_settled = (_is_quorate(picture) or _relies_on_fencing(picture)) and me.online and not me.pending
        return replace(trouble, may_pass=bool(trouble.holder) or not is_settled)
    if found:
        opinion = resources.judge(picture, me, use, found)
        if opinion.stance is not Stance.VOUCHES:
            opinion = local_work.permit(picture, me, use, found) or opinion
        return opinion
    return Opinion(Stance.NO_OBJECTION, "Pacemaker does not manage it")


def membership(picture: Picture, me: Member) -> Opinion | None:
    """Why this node may not act at all."""
    if not _is_quorate(picture) and not _relies_on_fencing(picture):
        votes = picture.votes
        return _objects(f"no quorum: {votes.total} of {votes.expected} votes", "corosync-quorumtool -s")
    if me.unclean:
        return _objects("this node is unclean: the cluster is about to fence it", "crm_mon -1")
    if not me.online or me.pending:
        return _objects("this node has not joined the cluster yet", "crm_mon -1")
    if picture.state.leaving or me.leaving:
        return _objects("Pacemaker is shutting down on this node", "systemctl start pacemaker")
    return None if _is_quorate(picture) else unproven(picture)


def present_peers(picture: Picture) -> frozenset[str]:
    """Name the other nodes if the cluster has a quorum, and every node is online and in good order. Otherwise none."""
    me, members, votes = picture.me, picture.state.members, picture.votes
    is_whole = _is_quorate(picture) and votes.total >= votes.expected and all(m.online for m in members)
    if me is None or not is_whole or membership(picture, me) or unproven(picture):
        return frozenset()
    return frozenset(m.name for m in members if m is not me)


def is_quorum_waived(picture: Picture) -> bool:
    """Tell whether this side may act without a quorum, because every other node was fenced or has left in order."""
    return _relies_on_fencing(picture) and unproven(picture) is None


def _is_quorate(picture: Picture) -> bool:
    return picture.votes.quorate and picture.state.with_quorum


def _relies_on_fencing(picture: Picture) -> bool:
    """Tell whether Pacemaker knows that it has no quorum, ignores that, and fences every node that it cannot see."""
    state = picture.state
    voters = sum(m.online and m.id.isdigit() for m in state.members)  # a remote node has its name for an id
    is_current = not state.with_quorum and voters <= picture.votes.total
    return is_current and ignores_quorum(state) and state.stonith and picture.configuration.startup_fencing


def unproven(picture: Picture) -> Opinion | None:
    """Somebody may still write of whom the cluster has lost sight."""
    state, votes = picture.state, picture.votes
    lost = {m.name for m in state.members if m.unclean or (not m.online and m.expected_up)}
    if state.stonith:  # otherwise nobody ends what was begun before, and Pacemaker calls it pending for ever
        lost |= {f.node for f in state.fencings if not f.done and not f.abandoned}
    if lost:
        names = sorted(lost)
        remedy = f"when it is off for certain: stonith_admin --confirm {names[0]}" if state.stonith else "crm_mon -1"
        return Opinion(Stance.OBJECTS, f"fencing not confirmed for {', '.join(names)}", remedy, names[0])
    away = sorted(m.name for m in state.members if not m.online and not _stopped_inside(m, state))
    blind = not state.stonith or not picture.configuration.startup_fencing
    if blind and votes.two_node and (away or votes.total < votes.expected):
        who = ", ".join(away) or "the other node"
        return _objects(f"{who} is away, and of two nodes without stonith both sides are quorate", "enable stonith")
    if blind and away and not picture.lease_store:
        return _objects(
            f"{', '.join(away)} is away, and without stonith nothing proves that it is off", "enable stonith"
        )
    return None


def _stopped_inside(member: Member, state: ClusterState) -> bool:
    """True for a virtual machine or a container that the cluster itself has stopped, or not started yet."""
    found = [r for r in state.running if r.id == member.inside] if member.inside else []
    return bool(found) and all(r.role == "Stopped" and not r.failed and not r.blocked for r in found)


def _objects(reason: str, remedy: str = "") -> Opinion:
    return Opinion(Stance.OBJECTS, reason, remedy)
