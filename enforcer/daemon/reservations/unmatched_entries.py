# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds the entries of ``[lost] reservation`` that name no LUN of any node, and the names to write instead."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from shlex import quote

from enforcer.daemon.base.current_policy import CurrentPolicy
from enforcer.daemon.devices.devices import Devices
from enforcer.model.disks.resource import Device
from enforcer.model.findings import Finding, finding, format_names
from enforcer.policy.checks import spellings
from enforcer.policy.checks.nearest import nearest_lun
from enforcer.policy.lun_masks import LunMasks, lun_names
from enforcer.policy.match import any_mask_matches
from enforcer.policy.steps import StepKind
from enforcer.storage.identity.names import is_node_only

CODE = "reservation-without-lun"
_APPLY = "enforcer drain && systemctl restart enforcerd"
_MAX_GUESSES = 5  # each compares an entry with all devices
_ATTACHING = (StepKind.ISCSI, StepKind.UNIT, StepKind.RUN)


class UnmatchedEntries:
    """Finds the entries that name no LUN, again only after a change. ``root`` is where /dev is."""

    def __init__(self, masks: LunMasks, devices: Devices, policy: CurrentPolicy, root: Path) -> None:
        self._masks, self._devices, self._policy, self._root = masks, devices, policy, root
        self._entries = {entry: LunMasks([entry]) for entry in masks.entries}
        self._cache_key: object = None
        self._found: list[Finding] = []

    def findings(self) -> list[Finding]:
        devices = self._devices
        if not self._masks or devices.other_nodes.is_visibility_unknown():
            return []
        cache_key = (
            devices.catalogue.changes,
            devices.catalogue.guarding_changes,
            self._policy.now.generation,
            devices.other_nodes.nodes_by_lun(),
        )
        if cache_key != self._cache_key:
            self._cache_key, self._found = cache_key, [*self._find()]
        return self._found

    def _find(self) -> Iterator[Finding]:
        known = [*self._devices.known.values()]
        here = [each.own for each in known]
        names = {name for device in here for name in lun_names(device)}.union(self._devices.other_nodes.nodes_by_lun())
        unfit = [entry for entry, masks in self._entries.items() if not masks.matches_any(names)]
        if not unfit:
            return
        named = self._masks.luns_among(here)
        leased = [each.own for each in known if each.guarding.guarded and each.facts.seen_by]
        missed = sorted(set(_luns(leased)) - named)
        for count, entry in enumerate(unfit):
            masks = self._entries[entry].masks
            luns = [mask for mask in masks if mask.startswith(spellings.LUNS)]
            if luns and spellings.WILDCARD.search(entry) and len(unfit) < len(self._entries) and not missed:
                continue  # it may wait for later LUNs, and no LUN is without a reservation for it
            meant = _luns(self._devices_meant(entry, here)) if count < _MAX_GUESSES else []
            near = nearest_lun([*luns, *_as_wwn(entry)], names - named) if count < _MAX_GUESSES and not meant else ""
            if luns and self._is_attached_later(masks, is_typo=bool(meant or near)):
                continue
            yield _finding(entry, meant, near, missed)

    def _devices_meant(self, entry: str, devices: Sequence[Device]) -> list[Device]:
        """Find the devices that the entry would mean in a rule, or that its link leads to."""
        masks = [mask for each in spellings.expand_masks((entry,)) for mask in each]
        if entry.startswith("/dev/"):
            masks.append(f"/dev/{Path(os.path.realpath(self._root / entry.lstrip('/'))).name}")
        return [device for device in devices if any_mask_matches(masks, device.aliases)]

    def _is_attached_later(self, masks: Sequence[str], *, is_typo: bool) -> bool:
        """Return True if the steps of a rule may attach that LUN.

        Then no node sees it between two uses.
        """
        for rule in self._policy.now.rules:
            if any(step.kind in _ATTACHING for step in rule.prepare):
                rule_names = [name for mask in rule.match.device for name in spellings.implied_names(mask)]
                if not is_typo or not set(rule_names).isdisjoint(masks):
                    return True
        return False


def _luns(devices: Collection[Device]) -> list[str]:
    """List the LUNs of these devices. Of one with a given name, only that of its hardware."""
    given = {lun for device in devices for lun, _ in device.twins}
    return sorted({each.lun for device in devices for each in device.resources if not is_node_only(each.lun)} - given)


def _as_wwn(entry: str) -> list[str]:
    """Read the digits of an entry as a WWN, with and without the 3 that multipath puts before it."""
    digits = max(re.findall(r"[0-9a-f]+", entry.lower().replace(":", "")), key=len, default="")
    return [f"wwn-0x{digits}", f"wwn-0x{digits.removeprefix('3')}"]


def _finding(entry: str, meant: Sequence[str], near: str, missed: Sequence[str]) -> Finding:
    message = f"reservation in [lost] has {quote(entry)}, which"
    if meant:
        message += f" reserves nothing, because it is no WWN; on this node it means {format_names(meant)}"
    elif near:
        message += f" names no LUN of any node; did you mean {near}?"
    else:
        message += f" names no LUN of any node{f'; no entry names {format_names(missed)}' if missed else ''}"
    right = ", ".join(f'"{lun}"' for lun in meant or [near])
    if not (near or 0 < len(meant) <= 3):
        return finding(CODE, entry, message)
    return finding(CODE, entry, message, f"write {right} instead on each node, then: {_APPLY}")
