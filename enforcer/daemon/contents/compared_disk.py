# SPDX-License-Identifier: GPL-2.0-or-later
"""Compare one local disk with those of other nodes that may be the same disk.

These rules keep two nodes from using one disk:

- A disk is private only if a read of the store after the publication of its claim shows no blocking node.
- A node blocks until its disk is proven a copy, or until it has the same name and has withdrawn its claim.
- A claim stays published until the name is on disk, and each use that began under the claim has its lease.
- A claim is published as ending with the boot only while the file cannot have it as a lasting one.
- A disk that has a name is leased only after a recent read of the store. So a silent node without a lease blocks
  nobody.

The random word of a question proves that the reading in its answer is fresh, and that its node lives.
"""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from enforcer.daemon.contents.readings import ComparisonOutcome, Readings
from enforcer.model.disks.disk_content import NAME, DiskContent, short_hash
from enforcer.storage.identity.names import is_node_only

_MAX_TOKENS = 8  # in a list of one entry; further nodes follow when these are done

Leased = Collection[tuple[str, str]]  # the node and the LUN of each lease


@dataclass(frozen=True, slots=True)
class DiskRecord:
    """The persistent state of a compared disk, which survives a boot."""

    id: str
    lun: str  # as its hardware names it
    place: str = ""  # of a disk without an identity: its slot and its size
    uuids: str = ""
    name: str = ""
    claimed: bool = False  # with a name, the claim is being withdrawn; without one, the disk is private
    contested: bool = False  # a node has blocked or shared it, and it has got neither a claim nor a name since
    followed: bool = False  # this node has seen the writes of another one on it
    below_drbd: bool = False  # that cannot be seen while DRBD is down, if its metadata is on another disk
    sharers: tuple[str, ...] = ()  # the other nodes that have had the name
    copies: tuple[str, ...] = ()  # as ``DiskContent.disk``
    labels: tuple[str, ...] = ()  # of a disk without an identity: each UUID that udev has found on it
    lines: tuple[str, ...] = ()  # and the device paths of the boot's lines that lead to it
    former: tuple[str, ...] = ()  # and the other nodes that had it before it came here
    boot: str = ""  # and the id of the boot with which its claim ends; empty if the claim lasts
    blocked_by: tuple[str, ...] = ()  # the disks that have made it contested, as ``DiskContent.disk``

    @property
    def is_nameless_claim(self) -> bool:
        """True if the disk is private, and only its UUIDs identify it."""
        return self.claimed and not self.name and is_node_only(self.lun)

    def absent_entry(self, here: str) -> DiskContent:
        """Make the entry of a disk that cannot be read now."""
        return DiskContent(self.uuids, short_hash(here, self.id), self.id, name=self.name, claimed=self.claimed)


class PeerDisk(NamedTuple):
    """A disk of another node."""

    node: str
    live: bool
    content: DiskContent


class PeerDisks:
    """The disks of all other nodes, indexed by their UUIDs and content names."""

    def __init__(self, peers: Sequence[PeerDisk]) -> None:
        self._peers = peers
        self._by_uuids: dict[str, list[int]] = {}
        self._by_name: dict[str, list[int]] = {}
        self.wwns: dict[str, str] = {}  # by content name
        for place, (_, _, content) in enumerate(peers):
            self._by_uuids.setdefault(content.uuids, []).append(place)
            if content.name:
                self._by_name.setdefault(content.name, []).append(place)
                if content.world_wide:
                    self.wwns[content.name] = content.hardware

    def maybe_same_as(self, mine: DiskContent) -> list[PeerDisk]:
        """List the disks that may be this one, in the order in which they were given."""
        places = sorted({*self._by_uuids.get(mine.uuids, ()), *self._by_name.get(mine.name, ())})
        return [self._peers[place] for place in places if mine.may_be_same(self._peers[place].content)]


class ComparedDisk:
    """Comparison state of one disk.

    It takes snapshots of the store and readings, and decides what to publish. ``new_nonce()`` returns a random string.
    """

    def __init__(
        self, here: str, record: DiskRecord, new_nonce: Callable[[], str], *, hardware: str, world_wide: bool
    ) -> None:
        self.record = record
        self.peers: Sequence[PeerDisk] = ()
        self.blockers: Sequence[PeerDisk] = ()
        self._new_nonce = new_nonce
        self._entry = DiskContent("", short_hash(here, record.id), new_nonce(), hardware, world_wide=world_wide)
        self._readings: dict[str, Readings] = {}  # by the run of a peer
        self._digest = ""  # of the last reading
        self._digest_before_question = ""
        self._is_used = False

    @property
    def is_private(self) -> bool:
        return self.record.claimed and not self.record.name

    @property
    def is_asking(self) -> bool:
        return any(map(self._is_undecided, self.peers))

    @property
    def concurrent_users(self) -> list[str]:
        """Name the nodes that use a disk with the same content, while this one uses its own."""
        return [
            x.node for x in self._identical_peers() if self._is_used and x.content.used and not self._shares_name(x)
        ]

    def content(self) -> DiskContent:
        """Make the entry to publish."""
        record, unnamed = self.record, [x for x in self._candidates() if not self._shares_name(x)]
        questions = {x.content.question for x in self.peers if x.live}
        silent = {x.content.disk for x in self.peers if record.name and not x.live}
        return self._entry._replace(
            uuids=record.uuids,
            name=record.name,
            question=self._entry.question if self.is_asking else "",
            answers=tuple(each for each in self._entry.answers if each in questions),
            same=tuple(x.content.state for x in self._identical_peers() if not self._shares_name(x))[:_MAX_TOKENS],
            claimed=record.claimed or not (record.name or self.blockers),
            used=self._is_used and bool(unnamed),
            followed=record.followed,
            copies=tuple(each for each in record.copies if each in silent)[:_MAX_TOKENS],
        )

    def on_snapshot(self, peers: PeerDisks, leased: Leased, *, is_used: bool) -> None:
        """Process a snapshot of the store.

        ``peers`` are all disks of other nodes, and ``leased`` the leases that those nodes hold.
        """
        self.peers = self._select_possible(peers)
        runs = {x.content.run for x in self.peers}
        self._readings = {run: each for run, each in self._readings.items() if run in runs}
        self._is_used = is_used
        self._forget(filter(self._is_outdated, self._identical_peers()))
        for peer in self.peers:
            if (
                peer.live
                and self._entry.state in peer.content.same
                and self._outcome(peer) is ComparisonOutcome.UNDECIDED
            ):
                self._readings[peer.content.run] = Readings([], ComparisonOutcome.SAME, peer.content.digest)
                self._record_outcome(peer)
        if not self.is_asking:
            self._entry = self._entry._replace(question="")
        self._agree_on_name()
        self._adopt_copies()
        if is_used and self.record.uuids and not self.record.name:
            self.record = replace(self.record, claimed=True)  # nothing can refuse a use that runs
        self.blockers = () if self.is_private else [x for x in self._candidates() if self._blocks(x, leased)]
        is_contested = bool(self.blockers) or (self.record.contested and not self.record.claimed)
        is_contested = is_contested and not self.record.name
        blocked_by = {*self.record.blocked_by, *(x.content.disk for x in self.blockers)} if is_contested else ()
        self.record = replace(self.record, contested=is_contested, blocked_by=tuple(sorted(blocked_by)))

    def settle(self, published: DiskContent, members: Collection[str], leased: Leased, *, is_stale: bool) -> None:
        """Decide after :meth:`on_snapshot`, from a snapshot that shows this node's entry.

        ``members`` are the nodes in that snapshot. With ``is_stale``, the kernel may still have old blocks or
        partitions of the disk, so it does not become private.
        """
        record = self.record
        if record.name:
            self.record = replace(record, sharers=self._sharers(members))
            if self.is_last_with_name(members, leased) and not is_stale:
                self._drop_name()
        elif published.claimed and published.uuids == record.uuids and not (self.blockers or is_stale):
            self.record = replace(record, claimed=True)

    def is_last_with_name(self, members: Collection[str], leased: Leased) -> bool:
        """Return True if the disk has a name that no other node has or leases any more."""
        name = self.record.name
        return bool(name) and not self._sharers(members) and all(each != name for _, each in leased)

    def _sharers(self, members: Collection[str]) -> tuple[str, ...]:
        sharers = {*self.record.sharers, *(x.node for x in self._candidates() if self._shares_name(x))}
        apart = {x.node for x in self.peers} - {x.node for x in self._candidates()}
        return tuple(sorted(sharers.intersection(members) - apart))

    def share_pool(self, nodes: Collection[str]) -> None:
        """Take a name because these nodes have another member of its pool.

        Without a lease, each could run a half.
        """
        record = self.record
        if new := {*nodes} - {*record.sharers, *(x.node for x in self.peers)}:  # a comparison decides for those peers
            name = record.name or NAME + short_hash(self._entry.run)
            self.record = replace(record, name=name, sharers=tuple(sorted({*record.sharers, *new})))

    def restart_comparison(self) -> None:
        """Compare again with the disks that have the same name."""
        self._forget(filter(self._shares_name, self._identical_peers()))

    def doubt_blockers(self) -> None:
        """Compare again with the blockers that count as the same, but lack this disk's name.

        Their nodes may have found otherwise, and then nothing else would end the block.
        """
        self._forget(x for x in self._identical_peers() if x in self.blockers and not self._shares_name(x))

    def needs_reading(self, *, also_if_stuck: bool) -> bool:
        """Return True if a question or an answer is waiting for a reading."""
        answered = (self._readings.get(x.content.run, Readings()) for x in self.peers if self._has_answered(x))
        if any(also_if_stuck or not each.is_stuck for each in answered):
            return True
        is_asked = not {*self._questions(self.peers)} <= {*self._entry.answers}
        return is_asked or (self.is_asking and not self._entry.question)

    @property
    def matches_possible_copy(self) -> bool:
        """True if a disk that may be a copy still shows the same digest.

        Then that disk's node must learn of the next write.
        """
        unsure = (x.content for x in self._candidates() if x.live and not (x.content.followed and self._shares_name(x)))
        return any(each.digest == self._entry.digest != "" for each in unsure)

    def add_reading(self, uuids: str, digest: str, peers_at_start: Sequence[PeerDisk], *, untouched: bool) -> None:
        """Process a reading of the disk.

        ``peers_at_start`` is what ``peers`` was when the reading started. ``untouched`` means that there was no use
        here since the previous reading.
        """
        if uuids != self.record.uuids:
            claimed = self.record.claimed if self.record.name else bool(uuids) and not untouched
            self.record = replace(self.record, uuids=uuids, claimed=claimed, copies=())
        if not untouched and self._digest not in ("", digest):
            # This use may have told them apart.
            self._forget(x for x in self._identical_peers() if not self._shares_name(x))
        elif self._digest not in ("", digest):
            self.record = replace(self.record, followed=bool(self.record.name))
            for each in self._readings.values():
                each.is_written_elsewhere = True
        questions = self._questions(peers_at_start)
        if not {*questions} <= {*self._entry.answers} or (self.matches_possible_copy and not untouched):
            self._entry = self._entry._replace(digest=digest, answers=questions)
        answered = [each for each in peers_at_start if self._has_answered(each)]
        possible_writers = {x.content.name or x.content.run for x in self._candidates()}
        for peer in answered:
            only_peer = len(possible_writers) == 1 and peer.content.disk not in self.record.copies
            readings = self._readings.setdefault(peer.content.run, Readings())
            readings.add(self._digest_before_question, peer.content.digest, digest, only_peer=only_peer)
            self._record_outcome(peer)
        if answered or not self._entry.question:
            self._entry = self._entry._replace(question=self._new_nonce() if self.is_asking else "")
            self._digest_before_question = digest
        self._digest = digest

    def _select_possible(self, peers: PeerDisks) -> list[PeerDisk]:
        """Select the peers that may be this disk.

        A disk has the WWN of any disk with its name, so a snapshot does not join them.
        """
        mine = self._entry._replace(uuids=self.record.uuids, name=self.record.name)
        wwns = ChainMap({mine.name: mine.hardware} if mine.world_wide and mine.name else {}, peers.wwns)

        def wwn(content: DiskContent) -> str:
            return content.hardware if content.world_wide else wwns.get(content.name, "")

        found = peers.maybe_same_as(mine)
        return [x for x in found if self._shares_name(x) or len({wwn(mine), wwn(x.content)} - {""}) < 2]

    def _candidates(self) -> list[PeerDisk]:
        return [each for each in self.peers if each.content.disk not in self.record.copies]

    def _identical_peers(self) -> list[PeerDisk]:
        return [each for each in self.peers if each.live and self._outcome(each) is ComparisonOutcome.SAME]

    def _outcome(self, peer: PeerDisk) -> ComparisonOutcome:
        readings = self._readings.get(peer.content.run)
        return readings.outcome if readings else ComparisonOutcome.UNDECIDED

    def _shares_name(self, peer: PeerDisk) -> bool:
        return bool(self.record.name) and peer.content.name == self.record.name

    def _is_undecided(self, peer: PeerDisk) -> bool:
        """Return True if the comparison with this peer still needs a question.

        Of the nodes that have one name, only the idle ones ask. So a copy leaves the name, and its holder stays.
        """
        return (
            peer.live
            and self._outcome(peer) is ComparisonOutcome.UNDECIDED
            and not (self._is_used and self._shares_name(peer))
        )

    def _has_answered(self, peer: PeerDisk) -> bool:
        return self._entry.question in peer.content.answers and self._is_undecided(peer)

    def _is_outdated(self, peer: PeerDisk) -> bool:
        is_sure = self._shares_name(peer) and (self._is_used or self.record.followed)
        return not is_sure and peer.content.digest != self._readings[peer.content.run].peer_digest

    def _questions(self, peers: Sequence[PeerDisk]) -> tuple[str, ...]:
        """Pick the questions to answer. An answer stays until its node has seen it."""
        asked = {x.content.question for x in peers if x.live and x.content.question}
        return tuple(sorted(sorted(asked, key=lambda each: (each not in self._entry.answers, each))[:_MAX_TOKENS]))

    def _blocks(self, peer: PeerDisk, leased: Leased) -> bool:
        """Return True if a peer blocks the use of this disk.

        A silent node blocks by its own lease. It also stands in for a holder whose entry is missing.
        """
        name = peer.content.name
        others = {x.node for x in self.peers if x.content.name == name} - {peer.node}
        is_leased = any(lun == name and node not in others for node, lun in leased)
        return peer.content.claimed or (name not in ("", self.record.name) and (peer.live or is_leased))

    def _forget(self, peers: Iterable[PeerDisk]) -> None:
        for peer in [*peers]:
            del self._readings[peer.content.run]

    def _record_outcome(self, peer: PeerDisk) -> None:
        outcome, copies = self._outcome(peer), {*self.record.copies} - {peer.content.disk}
        if outcome is ComparisonOutcome.SAME:
            self.record = replace(self.record, copies=tuple(sorted(copies)))
        elif outcome is ComparisonOutcome.COPIES:
            self.record = replace(self.record, copies=tuple(sorted({*copies, peer.content.disk})))
            if self._shares_name(peer):
                self._drop_name()

    def _agree_on_name(self) -> None:
        """Take the lowest name among the disks that are the same, or make one."""
        record, same = self.record, self._identical_peers()
        others = [x for x in self._candidates() if x.live and not self._shares_name(x)]
        if not same or (self._is_used and any(x.content.used for x in others)):
            return  # two copies in use can look alike, and only one of them would get the lease
        of_copies = {x.content.name for x in self.peers if x.live and x.content.disk in record.copies}
        names = {record.name, *({x.content.name for x in same} - of_copies)} - {""}
        if not names and not any(x.content.name for x in others):
            names = {NAME + short_hash(*sorted([self._entry.run, *(x.content.run for x in same)]))}
        if names and min(names) != record.name:
            sharers = tuple(sorted({*record.sharers, *(x.node for x in same)}))
            self.record = replace(record, name=min(names), claimed=record.claimed or bool(record.name), sharers=sharers)

    def _adopt_copies(self) -> None:
        """Adopt the copies that identical disks have proven.

        A silent node cannot be asked. But its disk is a copy of this one if it is a copy of one that is the same.
        """
        proven = {disk for x in self._identical_peers() if self._shares_name(x) for disk in x.content.copies}
        if new := proven.intersection(x.content.disk for x in self._candidates() if not x.live):
            self.record = replace(self.record, copies=tuple(sorted({*self.record.copies, *new})))

    def _drop_name(self) -> None:
        """Give up the name. The nodes that do have this disk compare again, and make another one."""
        self._forget(x for x in self.peers if self._outcome(x) is ComparisonOutcome.SAME)
        self._entry = self._entry._replace(run=self._new_nonce())
        self.record = replace(self.record, name="", claimed=self._is_used, followed=False, sharers=())
        if not (self._is_used or is_node_only(self.record.lun)):  # the others wait for their claim in any case
            self.record = replace(self.record, contested=True)
