# SPDX-License-Identifier: GPL-2.0-or-later
"""One disk of this node among the disks of other nodes that it may be. These orders keep two nodes from using one disk:

- A disk is private only if a look after the publication of its claim shows no node in the way.
- A node is in the way until its disk is proven a copy, or until it has the same name and has withdrawn its claim.
- A claim stays published until the name is on disk, and each use that began under the claim has its lease.
- A claim is published as ending with the boot only while the file cannot have it as a lasting one.
- A disk that has a name is leased only after a recent look. So a silent node without a lease is in nobody's way.

The random word of a question proves that the reading in its answer is fresh, and that its node lives.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from enforcer.daemon.contents.readings import Outcome, Readings
from enforcer.model.disks.disk_content import NAME, Content, short_hash
from enforcer.storage.identity.names import is_node_only

_MOST_WORDS = 8  # in a list of one entry; further nodes have their turn when these are done

Leased = Collection[tuple[str, str]]  # the node and the LUN of each lease


@dataclass(frozen=True, slots=True)
class Record:
    """What is kept of a disk over a boot."""

    id: str
    lun: str  # as its hardware names it
    place: str = ""  # of a disk without an identity: its slot and its size
    uuids: str = ""
    name: str = ""
    claimed: bool = False  # with a name, the claim is being withdrawn; without one, the disk is private
    contested: bool = False  # a node was in the way at the last look
    followed: bool = False  # this node has seen the writes of another one on it
    below_drbd: bool = False  # that cannot be seen while DRBD is down, if its metadata is on another disk
    sharers: tuple[str, ...] = ()  # the other nodes that have had the name
    copies: tuple[str, ...] = ()  # as ``Content.disk``
    labels: tuple[str, ...] = ()  # of a disk without an identity: each UUID that udev has found on it
    lines: tuple[str, ...] = ()  # and the device paths of the boot's lines that lead to it
    former: tuple[str, ...] = ()  # and the other nodes that had it before it came here
    boot: str = ""  # and the id of the boot with which its claim ends; empty if the claim lasts

    @property
    def is_nameless_claim(self) -> bool:
        """Tell whether it is private, and only its UUIDs tell which disk it is."""
        return self.claimed and not self.name and is_node_only(self.lun)

    def while_absent(self, here: str) -> Content:
        """Make the entry of a disk that cannot be read now."""
        return Content(self.uuids, short_hash(here, self.id), self.id, name=self.name, claimed=self.claimed)


class Peer(NamedTuple):
    """A disk of another node."""

    node: str
    live: bool
    content: Content


class ComparedDisk:
    """Hears of looks at the store and of readings, and says what to publish. ``word()`` makes a random word."""

    def __init__(self, here: str, record: Record, word: Callable[[], str], *, hardware: str, world_wide: bool) -> None:
        self.record = record
        self.peers: Sequence[Peer] = ()
        self.in_the_way: Sequence[Peer] = ()
        self._word = word
        self._shown = Content("", short_hash(here, record.id), word(), hardware, world_wide=world_wide)
        self._readings: dict[str, Readings] = {}  # by the run of a peer
        self._digest = ""  # of the last reading
        self._before_question = ""
        self._is_used = False

    @property
    def is_private(self) -> bool:
        return self.record.claimed and not self.record.name

    @property
    def is_asking(self) -> bool:
        return any(map(self._is_open, self.peers))

    @property
    def used_twice(self) -> list[str]:
        """Name the nodes that use a disk with the same content, while this one uses its own."""
        return [x.node for x in self._same() if self._is_used and x.content.used and not self._has_name(x)]

    def content(self) -> Content:
        """Make the entry to publish."""
        record, unnamed = self.record, [x for x in self._candidates() if not self._has_name(x)]
        questions = {x.content.question for x in self.peers if x.live}
        silent = {x.content.disk for x in self.peers if record.name and not x.live}
        return self._shown._replace(
            uuids=record.uuids,
            name=record.name,
            question=self._shown.question if self.is_asking else "",
            answers=tuple(each for each in self._shown.answers if each in questions),
            same=tuple(x.content.state for x in self._same() if not self._has_name(x))[:_MOST_WORDS],
            claimed=record.claimed or not (record.name or self.in_the_way),
            used=self._is_used and bool(unnamed),
            followed=record.followed,
            copies=tuple(each for each in record.copies if each in silent)[:_MOST_WORDS],
        )

    def hear(self, peers: Sequence[Peer], leased: Leased, *, is_used: bool) -> None:
        """Take note of a look. ``peers``: all disks of other nodes. ``leased``: the leases that they hold."""
        self.peers = self._among(peers)
        runs = {x.content.run for x in self.peers}
        self._readings = {run: each for run, each in self._readings.items() if run in runs}
        self._is_used = is_used
        self._forget(filter(self._is_outdated, self._same()))
        for peer in self.peers:
            if peer.live and self._shown.state in peer.content.same and self._outcome(peer) is Outcome.OPEN:
                self._readings[peer.content.run] = Readings([], Outcome.SAME, peer.content.digest)
                self._conclude(peer)
        if not self.is_asking:
            self._shown = self._shown._replace(question="")
        self._agree()
        self._adopt_copies()
        if is_used and self.record.uuids and not self.record.name:
            self.record = replace(self.record, claimed=True)  # nothing can refuse a use that runs
        self.in_the_way = () if self.is_private else [x for x in self._candidates() if self._bars(x, leased)]
        self.record = replace(self.record, contested=bool(self.in_the_way) and not self.record.name)

    def settle(self, published: Content, members: Collection[str], leased: Leased) -> None:
        """Decide after :meth:`hear`, by a look that shows this node's entry. ``members``: the nodes of that look."""
        record = self.record
        if record.name:
            sharers = {*record.sharers, *(x.node for x in self._candidates() if self._has_name(x))}
            apart = {x.node for x in self.peers} - {x.node for x in self._candidates()}
            self.record = replace(record, sharers=tuple(sorted(sharers.intersection(members) - apart)))
            if not self.record.sharers and all(name != record.name for _, name in leased):
                self._leave()
        elif published.claimed and published.uuids == record.uuids and not self.in_the_way:
            self.record = replace(record, claimed=True)

    def share_pool(self, nodes: Collection[str]) -> None:
        """Take a name because these nodes have another member of its pool. Without a lease, each could run a half."""
        record = self.record
        if new := {*nodes} - {*record.sharers, *(x.node for x in self.peers)}:  # a comparison decides for those peers
            name = record.name or NAME + short_hash(self._shown.run)
            self.record = replace(record, name=name, sharers=tuple(sorted({*record.sharers, *new})))

    def doubt(self) -> None:
        """Compare again with the disks that have the same name."""
        self._forget(filter(self._has_name, self._same()))

    def wants_reading(self, *, also_if_stuck: bool) -> bool:
        """Tell whether a question or an answer waits for a reading."""
        answered = (self._readings.get(x.content.run, Readings()) for x in self.peers if self._has_answered(x))
        if any(also_if_stuck or not each.is_stuck for each in answered):
            return True
        is_asked = not {*self._questions(self.peers)} <= {*self._shown.answers}
        return is_asked or (self.is_asking and not self._shown.question)

    @property
    def is_alike(self) -> bool:
        """Tell whether a disk that may be a copy still shows the same digest. Then it must hear of the next write."""
        unsure = (x.content for x in self._candidates() if x.live and not (x.content.followed and self._has_name(x)))
        return any(each.digest == self._shown.digest != "" for each in unsure)

    def read(self, uuids: str, digest: str, heard: Sequence[Peer], *, untouched: bool) -> None:
        """Take a reading that began when ``peers`` was ``heard``. ``untouched``: no use here since the one before."""
        if uuids != self.record.uuids:
            claimed = self.record.claimed if self.record.name else bool(uuids) and not untouched
            self.record = replace(self.record, uuids=uuids, claimed=claimed, copies=())
        if not untouched and self._digest not in ("", digest):
            self._forget(x for x in self._same() if not self._has_name(x))  # this use may have told them apart
        elif self._digest not in ("", digest):
            self.record = replace(self.record, followed=bool(self.record.name))
            for each in self._readings.values():
                each.is_written_elsewhere = True
        questions = self._questions(heard)
        if not {*questions} <= {*self._shown.answers} or (self.is_alike and not untouched):
            self._shown = self._shown._replace(digest=digest, answers=questions)
        answered = [each for each in heard if self._has_answered(each)]
        only_peer = len({x.content.name or x.content.run for x in self._candidates()}) == 1
        for peer in answered:
            readings = self._readings.setdefault(peer.content.run, Readings())
            readings.add(self._before_question, peer.content.digest, digest, only_peer=only_peer)
            self._conclude(peer)
        if answered or not self._shown.question:
            self._shown = self._shown._replace(question=self._word() if self.is_asking else "")
            self._before_question = digest
        self._digest = digest

    def _among(self, peers: Sequence[Peer]) -> list[Peer]:
        """Pick those that it may be. A disk has the WWN of any that has its name, so a snapshot does not join them."""
        mine = self._shown._replace(uuids=self.record.uuids, name=self.record.name)
        wwns = {x.name: x.hardware for x in (*(each.content for each in peers), mine) if x.world_wide and x.name}

        def wwn(content: Content) -> str:
            return content.hardware if content.world_wide else wwns.get(content.name, "")

        found = (each for each in peers if mine.may_be(each.content))
        return [x for x in found if self._has_name(x) or len({wwn(mine), wwn(x.content)} - {""}) < 2]

    def _candidates(self) -> list[Peer]:
        return [each for each in self.peers if each.content.disk not in self.record.copies]

    def _same(self) -> list[Peer]:
        return [each for each in self.peers if each.live and self._outcome(each) is Outcome.SAME]

    def _outcome(self, peer: Peer) -> Outcome:
        readings = self._readings.get(peer.content.run)
        return readings.outcome if readings else Outcome.OPEN

    def _has_name(self, peer: Peer) -> bool:
        return bool(self.record.name) and peer.content.name == self.record.name

    def _is_open(self, peer: Peer) -> bool:
        """Of the nodes that have one name, only the idle ones ask. So a copy leaves the name, and its holder stays."""
        return peer.live and self._outcome(peer) is Outcome.OPEN and not (self._is_used and self._has_name(peer))

    def _has_answered(self, peer: Peer) -> bool:
        return self._shown.question in peer.content.answers and self._is_open(peer)

    def _is_outdated(self, peer: Peer) -> bool:
        is_sure = self._has_name(peer) and (self._is_used or self.record.followed)
        return not is_sure and peer.content.digest != self._readings[peer.content.run].theirs

    def _questions(self, peers: Sequence[Peer]) -> tuple[str, ...]:
        """Pick the questions to answer. An answer stays until its node has seen it."""
        asked = {x.content.question for x in peers if x.live and x.content.question}
        return tuple(sorted(sorted(asked, key=lambda each: (each not in self._shown.answers, each))[:_MOST_WORDS]))

    def _bars(self, peer: Peer, leased: Leased) -> bool:
        """A silent node bars by its own lease. It also stands in for a holder whose entry is missing."""
        name = peer.content.name
        others = {x.node for x in self.peers if x.content.name == name} - {peer.node}
        is_leased = any(lun == name and node not in others for node, lun in leased)
        return peer.content.claimed or (name not in ("", self.record.name) and (peer.live or is_leased))

    def _forget(self, peers: Iterable[Peer]) -> None:
        for peer in [*peers]:
            del self._readings[peer.content.run]

    def _conclude(self, peer: Peer) -> None:
        outcome, copies = self._outcome(peer), {*self.record.copies} - {peer.content.disk}
        if outcome is Outcome.SAME:
            self.record = replace(self.record, copies=tuple(sorted(copies)))
        elif outcome is Outcome.COPIES:
            self.record = replace(self.record, copies=tuple(sorted({*copies, peer.content.disk})))
            if self._has_name(peer):
                self._leave()

    def _agree(self) -> None:
        """Take the lowest name among the disks that are the same, or make one."""
        record, same = self.record, self._same()
        others = [x for x in self._candidates() if x.live and not self._has_name(x)]
        if not same or (self._is_used and any(x.content.used for x in others)):
            return  # two copies in use can look alike, and only one of them would get the lease
        of_copies = {x.content.name for x in self.peers if x.live and x.content.disk in record.copies}
        names = {record.name, *({x.content.name for x in same} - of_copies)} - {""}
        if not names and not any(x.content.name for x in others):
            names = {NAME + short_hash(*sorted([self._shown.run, *(x.content.run for x in same)]))}
        if names and min(names) != record.name:
            sharers = tuple(sorted({*record.sharers, *(x.node for x in same)}))
            self.record = replace(record, name=min(names), claimed=record.claimed or bool(record.name), sharers=sharers)

    def _adopt_copies(self) -> None:
        """A silent node cannot be asked. But its disk is a copy of this one if it is a copy of one that is the same."""
        proven = {disk for x in self._same() if self._has_name(x) for disk in x.content.copies}
        if new := proven.intersection(x.content.disk for x in self._candidates() if not x.live):
            self.record = replace(self.record, copies=tuple(sorted({*self.record.copies, *new})))

    def _leave(self) -> None:
        """Give up the name. The nodes that do have this disk compare anew, and make another one."""
        self._forget(x for x in self.peers if self._outcome(x) is Outcome.SAME)
        self._shown = self._shown._replace(run=self._word())
        self.record = replace(self.record, name="", claimed=self._is_used, followed=False, sharers=())
