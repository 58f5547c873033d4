# SPDX-License-Identifier: GPL-2.0-or-later
"""Remove this product's keys from a LUN, without daemon or store (``reservation clear``)."""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import TextIO

from enforcer.daemon.offline.leftovers import StorageLeftovers
from enforcer.daemon.offline.lun_keys import is_foreign, owner
from enforcer.frontend.control_client import ControlClient
from enforcer.frontend.output import Output
from enforcer.model.lease import Holder
from enforcer.model.orphaned_reservations import all_keys, holds_reservation, outlasts_keys
from enforcer.model.reservations.left_keys import clear_command
from enforcer.model.reservations.reservation import ReservationReport
from enforcer.model.reservations.roster import RosterRole
from enforcer.util.errors import EnforcerError
from enforcer.util.escape import for_terminal
from enforcer.util.json_fields import mappings, text

_WARNING = "Without its reservation, a node that was evicted from this LUN and still runs can write to it again."
_OTHER_NODES_WARNING = "A node that uses the LUN now can get write errors, and is no longer protected."


class KeyClearer:
    """Removes the reservation keys from one LUN.

    ``nodes`` has the names that keys may belong to. No daemon is needed, but one that answers is trusted.
    """

    def __init__(
        self,
        leftovers: StorageLeftovers,
        lun: str,
        nodes: Collection[str],
        client: ControlClient,
        output: Output,
        record: Callable[[str, Mapping[str, object]], None],
    ) -> None:
        self._record = record
        self._leftovers = leftovers
        self._keys = leftovers.keys_of(lun)
        self._nodes = nodes
        self._client = client
        self._output = output
        self._name = for_terminal(lun)

    def run(self, *, force: bool, answers: TextIO | None) -> set[int]:
        """Remove the keys, and return them. Raises EnforcerError if a key stays.

        Without ``answers`` it does not ask.
        """
        report = self._read_reservation()
        if not (listed := all_keys(report)):
            if report.type:
                raise self._still_reserved_error()
            self._output.line(f"{self._name} has no key")
            return set()
        own = self._leftovers.own_keys(self._keys.lun, report)
        for line in self._describe_keys(report, own):
            self._output.line(line)
        keys = set(listed) if force else own
        self._raise_if_foreign(report)
        if keys:
            self._remove(report, keys, own, answers)
        if listed - keys:
            hint = f"run it on each of these nodes; or, if none uses the LUN: {clear_command(self._keys.lun)} --force"
            raise EnforcerError(f"the keys of other nodes stay on {self._name}", hint=hint)
        return keys

    def _remove(self, report: ReservationReport, keys: set[int], own: set[int], answers: TextIO | None) -> None:
        self._raise_if_in_use()
        self._check_roster(others=bool(keys - own))
        self._output.line(_WARNING)
        if not all(self._leftovers.is_of_this_boot(self._keys.lun, key) for key in keys):
            self._output.line(_OTHER_NODES_WARNING)
        if answers is not None:
            which = "these keys" if keys == all_keys(report) else "those of this node"
            if not self._output.confirm(f"Remove {which}?", answers=answers):
                raise EnforcerError("no key was removed", hint="--yes answers the question for a script")
            self._raise_if_in_use()
        try:
            after = self._keys.remove(keys, self._leftovers.node, report)
        except OSError as error:
            raise self._io_error(error) from None
        if gone := [f"{key:#x}" for key in sorted(keys - all_keys(after))]:
            self._record(f"reservation keys were removed from {self._name}", {"resource": self._keys.lun, "keys": gone})
        if outlasts_keys(after, keys):
            raise self._still_reserved_error()
        if stay := after.keys & keys | self._leftovers.own_keys(self._keys.lun, after):
            raise EnforcerError(f"the storage keeps the key {min(stay):#x} on {self._name}", hint="run it again")
        self._output.line(f"removed; {self._name} is {'still' if after.type else 'not'} reserved")
        for sentence in self._leftovers.restore_paths(self._keys.lun, reserved=bool(after.type)):
            self._output.line(for_terminal(sentence, 1024))

    def _read_reservation(self) -> ReservationReport:
        try:
            return self._keys.report()
        except OSError as error:
            if error.errno == errno.ENOTSUP:
                return ReservationReport()
            raise self._io_error(error) from None

    def _io_error(self, error: OSError) -> EnforcerError:
        return EnforcerError(
            f"{self._name}: {error.strerror or 'no answer'}", hint="look at its paths, and run it again"
        )

    def _still_reserved_error(self) -> EnforcerError:
        hint = "release or clear it with sg_persist or nvme, or at the storage array"
        return EnforcerError(f"the storage keeps a reservation on {self._name}, although its key has gone", hint=hint)

    def _describe_keys(self, report: ReservationReport, own: Collection[int]) -> Iterator[str]:
        yield f"{self._name} is reserved ({report.type_name})." if report.type else f"{self._name} is not reserved."
        for key in sorted(all_keys(report)):
            whose = "this node in an earlier boot, or a clone" if key in own else for_terminal(owner(key, self._nodes))
            whose = "this node" if self._leftovers.is_of_this_boot(self._keys.lun, key) else whose
            whose += "" if key in report.keys else ", is not registered"
            yield f"  {key:#018x}  {whose}{', holds the reservation' if holds_reservation(report, key) else ''}"

    def _raise_if_foreign(self, report: ReservationReport) -> None:
        if is_foreign(report):
            hint = "find out whose it is, as of fence_scsi, and let that program remove it first"
            raise EnforcerError(f"{self._name} has a key or reservation of another program, so all stay", hint=hint)

    def _raise_if_in_use(self) -> None:
        if use := self._keys.use():
            raise EnforcerError(f"{self._name} is in use here: {use}", hint="end that use first")

    def _check_roster(self, *, others: bool) -> None:
        from enforcer.stores.refusals import fence_command

        answer: Mapping[str, object] = {}
        with contextlib.suppress(EnforcerError):
            answer = self._client.ask("reservations", {"luns": [self._keys.lun]})
        for member in (key for lun in mappings(answer, "reservations") for key in mappings(lun, "keys")):
            node = text(member, "node")
            off = fence_command(Holder(node, text(member, "boot_id"), ""))
            ours = node == self._leftovers.node
            if text(member, "role") == RosterRole.WRITER and (others or ours):
                hint = "enforcer drain" if ours else off
                raise EnforcerError(f"the lease store has {node} as a writer of {self._name}", hint=hint)
            if text(member, "role") in (RosterRole.BARRED, RosterRole.EVICTED):
                self._output.advise(f"{node} was evicted, so a node with [lost] reservation reserves again; or {off}")
