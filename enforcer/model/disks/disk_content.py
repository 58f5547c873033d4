# SPDX-License-Identifier: GPL-2.0-or-later
"""Published facts about a disk's content, by which another node finds out if it has the same disk.

Each disk is one entry (``disk_facts.py``), with the fields of :class:`DiskContent` between colons. A later version may
add fields. Nodes that find that they share a disk give it a *content name*, such as ``content-5e0c41d2a9b37f60``.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from typing import NamedTuple

ENTRY = "about-disk:content:"  # older versions ignore it as a description without a size
NAME = "content-"
_UUID_NAME = "uuid-"


def is_content_name(lun: str) -> bool:
    return lun.startswith(NAME)


def short_hash(*parts: str) -> str:
    """Make 16 hexadecimal digits that stand for these texts."""
    return hashlib.sha256("\n".join(parts).encode(errors="surrogateescape")).hexdigest()[:16]


class DiskContent(NamedTuple):
    """The published content of one disk of one node."""

    uuids: str  # a hash of all that it has
    disk: str  # stands for this disk on this node, also over a boot
    run: str  # changes when all that other nodes have concluded of the disk must be proven again
    hardware: str = ""  # a hash of the name that its hardware gives it
    name: str = ""  # its content name
    digest: str = ""  # of a reading that began after the node had seen ``answers``
    question: str = ""  # a random word that asks the other nodes to read their disks
    answers: tuple[str, ...] = ()  # the questions of other nodes
    same: tuple[str, ...] = ()  # the states of the disks that it has found to be this one, until they have its name
    world_wide: bool = False  # its hardware's name is a WWN or the like, which no two disks share and no disk has twice
    claimed: bool = False  # its node may use it without the lease of a content name
    used: bool = False  # only published while that matters to a comparison
    followed: bool = False  # its node has seen another one write to it, so it is no untouched copy
    of_boot: bool = False  # the claim ends with this boot of its node, and so with a fencing
    copies: tuple[str, ...] = ()  # with a name: the disks of silent nodes that it has proven copies

    @property
    def state(self) -> str:
        """An identifier of this disk, which lasts as long as its digest does not change."""
        return self.run + self.digest[:6]

    def entry(self) -> str:
        flags = "w" * self.world_wide + "c" * self.claimed + "u" * self.used + "f" * self.followed + "b" * self.of_boot
        return ENTRY + ":".join((*self[:7], ",".join(self.answers), ",".join(self.same), flags, ",".join(self.copies)))

    def may_be_same(self, other: DiskContent) -> bool:
        """Return True if the two may be one disk, and no hardware name settles that."""
        if self.name and self.name == other.name:
            return True
        if (self.world_wide and other.world_wide) or (self.hardware and self.hardware == other.hardware):
            return False
        return bool(self.uuids) and self.uuids == other.uuids

    @property
    def uuid_name(self) -> str:
        """A name that it shares with each disk that may be the same.

        Kubernetes finds other nodes only by names.
        """
        return _UUID_NAME + self.uuids


def contents_in(entries: Iterable[str]) -> list[DiskContent]:
    """Parse the content entries. One that cannot be read is ignored."""
    found = []
    for fields in (entry.removeprefix(ENTRY).split(":") for entry in entries if entry.startswith(ENTRY)):
        if len(fields) >= 10 and (not fields[4] or (is_content_name(fields[4]) and fields[4][len(NAME) :].isalnum())):
            uuids, disk, run, hardware, name, digest, question = fields[:7]
            lists = (*fields[7:9], "".join(fields[10:11]))
            answers, same, copies = (tuple(filter(None, each.split(","))) for each in lists)
            wide, claimed, used, followed, of_boot = (flag in fields[9] for flag in "wcufb")
            words = uuids, disk, run, hardware, name, digest, question
            found.append(DiskContent(*words, answers, same, wide, claimed, used, followed, of_boot, copies))
    return found


def has_claim_of_boot(entries: Iterable[str]) -> bool:
    """Return True if fencing the node with these entries would free a disk without an identity."""
    return any(each.claimed and each.of_boot for each in contents_in(entries))


def needs_comparison(mine: Iterable[DiskContent], entries: Iterable[str]) -> bool:
    """Return True if the node with these entries may have one of these disks."""
    return any(each.may_be_same(other) for other in contents_in(entries) for each in mine)
