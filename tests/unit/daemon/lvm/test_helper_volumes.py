# SPDX-License-Identifier: GPL-2.0-or-later
"""The volume of a guest's swtpm moves with the guest, or the migration fails early. The test plays the other node."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest
from lab_court import refuses
from lab_handovers import DEFER, FILE, LISTENS, SOCKET, THERE, Side, here
from lab_node import A1, ME, OTHER, PART, run
from lab_volumes import GUEST, X, resource
from lab_waiting import until

from enforcer.daemon.lvm import handovers, helper_volumes, volume_uses
from enforcer.kernel import abi
from enforcer.storage.guests import helpers, qemu
from enforcer.storage.guests.helpers import GuestHelper, ServedGuest
from enforcer.util.errors import StoreUnavailable

SWTPM, STRAY = GUEST + 10, GUEST + 11
STATE = resource("x")
FOR_QEMU = here(f"qemu:1/{GUEST}")
MINDS = {**LISTENS, "helpers": "yes"}


class WithTpm(Side):
    """The guest's disk is a partition, and the state of its TPM is the volume x."""

    def __init__(self, court, monkeypatch):
        super().__init__(court, monkeypatch)
        self.tied, self.names = True, {GUEST: "kvm", SWTPM: "swtpm", STRAY: "swtpm"}
        monkeypatch.setattr(qemu, "read_process", self._process)
        monkeypatch.setattr(helpers, "helpers_of", self._helpers_of)
        monkeypatch.setattr(helpers, "guest_of", self._guest_of)
        monkeypatch.setattr(helper_volumes, "_KEEP_S", 0.001)
        for module in helper_volumes, volume_uses:
            monkeypatch.setattr(module, "process_name", self.names.get)

    def _process(self, pid):
        line = f"-id 1 -chardev socket,id=c,path=/run/tpm -tpmdev emulator,id=t,chardev=c {self.options}"
        return qemu.GuestProcess.from_command_line(self.names[pid], line.split())

    def _helpers_of(self, _pid):
        return [GuestHelper(SWTPM, self._process(SWTPM), frozenset({X}), self.tied)]

    def _guest_of(self, pid):
        return ServedGuest(GUEST, self._process(GUEST)) if pid == SWTPM and self.tied else None

    async def swtpm_opens(self, pid=SWTPM):
        self.tries = 0
        return await self.open(X, comm=b"swtpm", tgid=pid)

    def swtpm_writes(self):
        self.node.count(X, uses=1)
        self.node.tables.uses[X.to_kernel()] = abi.UseEntry(dev=X.to_kernel(), tgid=SWTPM, flags=abi.UseFlag.BY_PROGRAM)

    async def runs_guest(self):
        await self.use(PART)
        await self.use(X)
        self.swtpm_writes()

    def is_offered(self, state):
        """The other node has offered the disk, and has the state under this hand-over."""
        self.other_holds(A1, FOR_QEMU)
        self.other_holds(STATE, state)


@pytest.fixture
def side(court, monkeypatch):
    return WithTpm(court, monkeypatch)


# -- the source --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("wished", "facts", "tied", "disk", "state"),
    [
        (A1, MINDS, True, THERE, THERE),
        (A1, MINDS, False, THERE, None),
        (STATE, MINDS, True, None, THERE),
        (STATE, MINDS, False, None, None),
        (STATE, {**MINDS, "guest": "qemu:2", "heir": "qemu:2/7"}, True, None, None),
    ],
)
def test_the_state_is_offered_only_to_the_guest_that_its_swtpm_is_tied_to(side, wished, facts, tied, disk, state):
    async def scenario():
        await side.runs_guest()
        side.tied = tied
        side.other_says(wished, facts)
        await side.round()

    run(scenario())
    assert (side.offered(A1), side.offered(STATE)) == (disk, state)


@pytest.mark.parametrize("tied", [True, False])
def test_an_older_target_gets_no_disk_until_the_state_is_handed_over_by_hand(side, caplog, tied):
    async def scenario():
        await side.runs_guest()
        side.tied = tied
        side.other_says(A1, LISTENS)
        await side.round()
        assert side.offered(A1) is None and "first run: enforcer handover vg/x --to node-2" in caplog.text
        await side.volumes.handovers.offer([STATE], replace(THERE, guest="program:swtpm"))
        await side.round()

    run(scenario())
    assert side.offered(A1) == THERE


def test_an_offer_by_hand_lasts_for_as_long_as_its_guest_migrates(side, monkeypatch):
    by_hand = replace(THERE, guest="program:swtpm")

    async def scenario():
        await side.runs_guest()
        await side.volumes.handovers.offer([STATE], by_hand)
        side.other_says(A1, LISTENS)
        await side.round()
        side.other_holds(A1, THERE)
        later_ns = handovers.boot_ns() + 3600 * 10**9
        monkeypatch.setattr(handovers, "boot_ns", lambda: later_ns)
        await side.round()
        assert side.offered(STATE) == by_hand
        for key in [key for key in side.store.records if key[1] == OTHER.node]:
            del side.store.records[key]
        await side.round()
        assert side.offered(STATE) is None

    run(scenario())


# -- the target --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("offer", "tied"), [(FOR_QEMU, True), *((here("program:swtpm"), t) for t in (True, False))])
def test_the_state_is_leased_with_the_disk_and_only_its_swtpm_gets_it_even_without_the_store(side, offer, tied):
    async def away(_call):
        raise StoreUnavailable("away")

    async def scenario():
        side.tied = tied
        side.is_offered(offer)
        assert (await side.starts(PART, SOCKET)).token and side.offered(STATE) == offer
        assert refuses(await side.swtpm_opens(STRAY))
        side.store.during = away
        assert (await side.swtpm_opens()).token

    run(scenario())


@pytest.mark.parametrize(
    ("offer", "tied", "why"),
    [
        (None, True, "node-2 does not hand it over"),
        (here("qemu:1/7"), True, "node-2 does not hand it over"),
        (replace(FOR_QEMU, node="node-3"), True, "node-2 does not hand it over"),
        (FOR_QEMU, False, "no socket ties it to this QEMU"),
    ],
)
def test_the_qemu_is_refused_if_its_swtpm_would_be(side, offer, tied, why):
    side.tied = tied
    side.is_offered(offer)
    verdict = run(side.starts(PART, SOCKET))
    assert refuses(verdict) and verdict.reason == f"swtpm will open vg/x when this guest arrives, but {why}"
    assert verdict.remedy.endswith(f"on {OTHER.node}: enforcer handover vg/x --to {ME.node}")
    assert STATE not in side.store.ours()
    assert side.wishes == [{"for": str(STATE), "guest": "qemu:1", "heir": FOR_QEMU.guest, "helpers": "yes"}] * tied


def test_the_qemu_is_refused_if_the_map_of_the_state_is_old(side):
    side.is_offered(FOR_QEMU)
    side.written["x"] = 500, 10
    assert "older than its group" in run(side.starts(PART, SOCKET)).reason


def test_the_qemu_is_refused_if_the_state_is_reserved(side, monkeypatch):
    monkeypatch.setattr(side.parts, "is_reserved", lambda own: own == STATE)
    side.is_offered(FOR_QEMU)
    assert "reserved at the storage" in run(side.starts(PART, SOCKET)).reason and STATE not in side.store.ours()


def test_a_state_that_no_other_node_has_is_not_leased_early(side):
    side.other_holds(A1, FOR_QEMU)
    assert run(side.starts(PART, SOCKET)).token and STATE not in side.store.ours()


@pytest.mark.parametrize("end", ["the QEMU ends", "the swtpm ends", "the swtpm opens it"])
def test_the_early_lease_is_kept_until(side, end):
    async def scenario():
        side.is_offered(FOR_QEMU)
        await side.starts(PART, SOCKET)
        permits = side.node.leases.get(STATE).permits
        (number,) = permits
        permits[number] = 0  # as if the migration had taken long
        await until(lambda: permits[number])
        await asyncio.sleep(0.01)
        assert permits
        if end == "the swtpm opens it":
            side.swtpm_writes()
        else:
            del side.names[GUEST if "QEMU" in end else SWTPM]
        await until(lambda: not permits)

    run(scenario())


@pytest.mark.parametrize(
    ("options", "pid", "arrives"),
    [(SOCKET, SWTPM, True), (DEFER, SWTPM, True), (FILE, SWTPM, False), ("", SWTPM, False), (SOCKET, STRAY, False)],
)
def test_a_swtpm_without_an_early_lease_asks_in_the_name_of_an_arriving_guest(side, options, pid, arrives):
    async def scenario():
        side.options = options
        side.other_holds(STATE)
        assert refuses(await side.swtpm_opens(pid))
        assert [wish["heir"] for wish in side.wishes] == [FOR_QEMU.guest] * arrives
        side.other_holds(STATE, FOR_QEMU)
        assert refuses(await side.swtpm_opens(pid)) is not arrives

    run(scenario())
