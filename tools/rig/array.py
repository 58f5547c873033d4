# SPDX-License-Identifier: GPL-2.0-or-later
"""One LUN with persistent reservations, and the paths to it: SG_IO and pr.h for SCSI, passthrough for NVMe.

It behaves as LIO and nvmet did in the lab, but has the faults of LIO's abort only with ``lio``.
A test can make a command hang, fail, or lose its answer.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import struct
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

from tools.rig import HANG_S

WE, WERO, WEAR = 1, 5, 7
ACTIVE, STANDBY, UNAVAILABLE, TRANSITIONING = "active", "standby", "unavailable", "transitioning"
_NOT_READY = {TRANSITIONING: 0x0A, STANDBY: 0x0B, UNAVAILABLE: 0x0C}  # ASCQ
_ANA = {TRANSITIONING: 0x303, STANDBY: 0x302, UNAVAILABLE: 0x302}
CHANGES = frozenset({"register", "rekey", "reserve", "preempt", "abort", "reset"})


class Unknown(Exception):
    """The array does not know the command, or one of its fields."""


@dataclass
class Array:
    """A registrant is a SCSI login or an NVMe host."""

    keys: dict[str, int] = field(default_factory=dict)  # by registrant
    type: int = 0
    holder: str = ""
    kinds: tuple[int, ...] = (WE, WERO, WEAR)
    can_persist: bool = True
    persists: bool = False
    ports: dict[str, str] = field(default_factory=dict)  # the ALUA state by registrant, unless it is active
    # what a bad array does
    unknown: set[str] = field(default_factory=set)  # commands that it refuses
    ignored: set[str] = field(default_factory=set)  # commands that it answers with success, and does not carry out
    never_persists: bool = False
    enforces: bool = True
    lio: bool = False  # an abort of the holder's key waits for everybody's commands, and any other abort for none
    hung: bool = False  # such an abort has met a command of its own login
    # a hypervisor's second path, by registrant. As with qemu-pr-helper, it gets each registration, and no other command
    twins: dict[str, str] = field(default_factory=dict)
    # what has happened
    commands: list[tuple[str, str]] = field(default_factory=list)  # registrant, command
    written: list[object] = field(default_factory=list)
    inside: list[tuple[str, object]] = field(default_factory=list)  # writes that were admitted, and have not landed
    # what will happen to the next command of a kind
    first: dict[str, Callable[[], object]] = field(default_factory=dict)
    loses: set[str] = field(default_factory=set)  # it is carried out, but neither waits for writes nor answers
    generation: int = 0
    _lock: threading.RLock = field(default_factory=threading.RLock, repr=False)

    def hang(self, command: str) -> Callable[[], None]:
        """The next such command waits until the result is called."""
        goes_on = threading.Event()
        self.first[command] = lambda: goes_on.wait(HANG_S)
        return goes_on.set

    def forget(self) -> None:
        """Lose power."""
        self.keys, self.type, self.holder, self.persists = {}, 0, "", False

    def changes(self) -> list[str]:
        return [command for _, command in self.commands if command in CHANGES]

    def state(self, who: str) -> str:
        return self.ports.get(who, ACTIVE)

    def admits(self, who: str) -> bool:
        return not (self.type and self.enforces) or (who == self.holder if self.type < WERO else who in self.keys)

    def admits_all(self, who: str) -> bool:
        """Tell whether a write is taken, by whichever path of its hypervisor it goes."""
        return self.admits(who) and self.admits(self.twins.get(who, who))

    def add_twin(self, who: str) -> None:
        """Give a registrant its second path. The host's multipathd registers the present key there."""
        self.twins[who] = f"{who}b"
        if who in self.keys:
            self.register(self.twins[who], None, self.keys[who], None)

    def write(self, who: str, data: object, *, lies: bool = False) -> bool:
        if admitted := self.admits(who):
            self.inside.append((who, data)) if lies else self.written.append(data)
        return admitted

    def land(self, *whose: str) -> None:
        """End the writes that lie inside; all of them if nobody is named."""
        ending = [each for each in self.inside if not whose or each[0] in whose]
        self.written += [data for _, data in ending]
        self.inside = [each for each in self.inside if each not in ending]

    @contextlib.contextmanager
    def serving(self, who: str, command: str) -> Iterator[None]:
        self.first.pop(command, lambda: None)()
        with self._lock:
            self.commands.append((who, command))
            if command in self.unknown:
                raise Unknown
            yield
            if command in self.loses:
                self.loses.remove(command)
                raise OSError(errno.EIO, "the connection broke")

    def register(self, who: str, old: int | None, new: int, persist: bool | None) -> bool:
        """``old`` is None to ignore the present key."""
        with self.serving(who, "ask" if old == new else "rekey" if old else "register"):
            if persist and not self.can_persist:
                raise Unknown
            if old is not None and self.keys.get(who, 0) != old:
                return False
            self.generation += 1
            self.persists = self.persists if persist is None else persist and not self.never_persists
            if new:
                self.keys[who] = new
            elif self.keys.pop(who, 0) and (not self.keys if self.type == WEAR else who == self.holder):
                self.type, self.holder = 0, ""
            elif self.lio and who == self.holder:
                self.holder = next(iter(self.keys))
            return who not in self.twins or self.register(self.twins[who], None, new, persist)

    def reserve(self, who: str, key: int, kind: int) -> bool:
        with self.serving(who, "reserve"):
            if kind not in self.kinds:
                raise Unknown
            if self.keys.get(who) != key:
                return False
            if not self.type and "reserve" not in self.ignored:
                self.type, self.holder = kind, who
            return not self.type or (self.type == kind and (kind == WEAR or who == self.holder))

    def preempt(self, who: str, key: int, victim: int, kind: int, *, abort: bool) -> bool:
        command = "abort" if abort else "preempt"
        with self.serving(who, command):
            gone = [each for each, theirs in self.keys.items() if theirs == victim]
            if self.keys.get(who) != key or not gone:
                return False
            if command in self.ignored:
                return True
            self.generation += 1
            marked = self.holder in gone
            if self.type != WEAR and self.holder in gone:
                self.type, self.holder = kind, who
            self.keys = {each: theirs for each, theirs in self.keys.items() if each == who or each not in gone}
            if self.lio and marked:
                self.holder = who
            if abort and command not in self.loses:
                if not self.lio:
                    self.land(*gone)
                elif marked:
                    self.hung |= any(sender == who for sender, _ in self.inside)
                    self._drain()
            return True

    def reset(self, who: str) -> None:
        with self.serving(who, "reset"):
            if "reset" not in self.loses | self.ignored and self.state(who) in (ACTIVE, STANDBY):
                self._drain()

    def _drain(self) -> None:
        if self.hung:
            raise OSError(errno.EIO, "the connection broke")
        self.land()


@dataclass
class Link:
    """What SCSI and NVMe paths have in common."""

    array: Array
    who: str
    down: bool = False
    _free: threading.Event | None = None

    def hang(self) -> Callable[[], None]:
        """Every command waits until the result is called."""
        self._free = threading.Event()
        return self._free.set

    def write(self, data: object, *, lies: bool = False) -> bool:
        return not self.down and self.array.state(self.who) == ACTIVE and self.array.write(self.who, data, lies=lies)

    def reach(self) -> None:
        assert self._free is None or self._free.wait(1.5 * HANG_S)
        if self.down:
            raise OSError(errno.ENXIO, "No such device or address")


@dataclass
class ScsiPath(Link):
    """One login. ``who`` is the initiator's name, with ",i,0x" and a session behind it if there are several."""

    attentions: int = 0  # unit attentions that wait
    aborted: int = 0  # so many of its next commands meet another node's reset

    def ioctl(self, request: int, argument: Any) -> int:
        if request >> 8 & 0xFF not in (0x22, ord("p")):
            raise OSError(errno.ENOTTY, "Inappropriate ioctl for device")
        self.reach()
        if request >> 8 & 0xFF == ord("p"):
            return 0 if self._of_block_layer(request, bytes(argument)) else 0x18
        if request == 0x2284:
            try:
                self.array.reset(self.who)
            except Unknown:
                raise OSError(errno.EIO, "Input/output error") from None
            return 0
        if self.aborted:
            self.aborted, argument.status = self.aborted - 1, 0x40
            return 0
        cdb, sense = ctypes.string_at(argument.cmdp, argument.cmd_len), 6 if self.attentions else 0
        self.attentions -= bool(sense)
        state = self.array.state(self.who)
        if state != ACTIVE and not (state == STANDBY and cdb[0] in (0x5E, 0x5F)):
            ctypes.memmove(argument.sbp, struct.pack(">BxB4xB4xBB", 0x70, 2, 6, 4, _NOT_READY[state]), 14)
            argument.status, argument.sb_len_wr = 2, 14
            return 0
        try:
            answer = b"" if sense else self._command(cdb, ctypes.string_at(argument.dxferp, argument.dxfer_len))
        except Unknown:
            answer, sense = b"", 5
        if sense:
            ctypes.memmove(argument.sbp, bytes((0x70, 0, sense)), 3)
            argument.status, argument.sb_len_wr = 2, 3
        elif answer is None:
            argument.status = 0x18
        elif answer:
            ctypes.memmove(argument.dxferp, answer, len(answer))
            argument.resid = argument.dxfer_len - len(answer)
        return 0

    def _command(self, cdb: bytes, data: bytes) -> bytes | None:
        array, who = self.array, self.who
        if cdb[0] == 0x5E:
            with array.serving(who, "read"):
                return self._read(cdb[1])
        if cdb[0] == 0x2A and any(cdb[7:9]):
            with array.serving(who, "write"):
                return b"" if self.write(data) else None
        if cdb[0] in (0x2A, 0x35):
            command = "flush" if cdb[0] == 0x35 else "empty write"
            with array.serving(who, command):
                return b"" if command in array.ignored or array.admits(who) else None
        if cdb[0] != 0x5F:
            raise Unknown
        (key, other), action, kind = struct.unpack_from(">QQ", data), cdb[1], cdb[2]
        if action in (0, 6):
            done = array.register(who, None if action else key, other, bool(data[20] & 1))
        elif action == 1:
            done = array.reserve(who, key, kind)
        else:
            assert action in (4, 5), "nothing of ours releases or clears"
            done = array.preempt(who, key, other, kind, abort=action == 5)
        return b"" if done else None

    def _read(self, action: int) -> bytes:
        at = self.array
        if action == 2:
            return struct.pack(">HBBB3x", 8, at.can_persist, 0x80 | at.persists, sum(1 << kind for kind in at.kinds))
        if action == 0:
            body = struct.pack(f">{len(at.keys)}Q", *at.keys.values())
        elif action == 1:
            body = struct.pack(">Q5xB2x", at.keys[at.holder] if at.type < WEAR else 0, at.type) if at.type else b""
        else:
            body = b"".join(
                struct.pack(">Q4xB7xI4s", key, who == at.holder or at.type == WEAR, 4 + len(who), b"\5") + who.encode()
                for who, key in at.keys.items()
            )
        return struct.pack(">II", at.generation, len(body)) + body

    def _of_block_layer(self, request: int, argument: bytes) -> bool:
        one, other = struct.unpack_from("QQ", argument)
        number = request & 0xFF
        (word,) = struct.unpack_from("I", argument, 8 if number == 201 else 16)
        if number == 200:
            return self.array.register(self.who, None if word & 1 else one, other, self.array.can_persist)
        if number == 201:
            return self.array.reserve(self.who, one, word)
        return self.array.preempt(self.who, one, other, word, abort=number == 204)


_NVME_TYPES = {0: 0, 1: 1, 3: 2, WERO: 3, 6: 4, WEAR: 5, 8: 6}
_OF_NVME = {nvme: spc for spc, nvme in _NVME_TYPES.items()}


@dataclass
class NvmePath(Link):
    """One namespace. ``who`` is the host identifier, of at most 16 characters."""

    short: bool = False  # the controller has identifiers of 64 bits

    def ioctl(self, request: int, argument: Any) -> int:
        if request == 0x4E40:
            return 1
        if request >> 8 & 0xFF != ord("N"):
            raise OSError(errno.ENOTTY, "Inappropriate ioctl for device")
        self.reach()
        if request & 0xFF != 0x41 and self.array.state(self.who) != ACTIVE:
            return _ANA[self.array.state(self.who)]
        data = ctypes.string_at(argument.addr, argument.data_len)
        try:
            serve = self._admin if request & 0xFF == 0x41 else self._io
            answer = serve(argument.opcode, argument.cdw[0], argument.cdw[1], data)
        except Unknown:
            return 0x4001
        if isinstance(answer, int):
            return answer
        ctypes.memmove(argument.addr, answer, min(len(answer), len(data)))
        return 0

    def _admin(self, opcode: int, _cdw10: int, extended: int, _data: bytes) -> bytes | int:
        if opcode == 0x06:
            return bytes(31) + bytes([self.array.can_persist + sum(1 << _NVME_TYPES[x] for x in self.array.kinds)])
        return 2 if extended and self.short else self.who.encode().ljust(16, b"\0")

    def _io(self, opcode: int, cdw10: int, extended: int, data: bytes) -> bytes | int:
        array, who, action = self.array, self.who, cdw10 & 7
        if opcode == 0x0E:
            with array.serving(who, "read"):
                return 0x18 if extended and self.short else nvme_report(array, extended=bool(extended))
        key, other = struct.unpack("<QQ", data)
        if opcode == 0x0D:
            persist = {0: None, 2: False, 3: True}[cdw10 >> 30]
            if action and who not in array.keys:
                done = False
            elif action:
                done = array.register(who, None if cdw10 & 8 else key, other if action == 2 else 0, persist)
            else:
                done = array.keys.get(who, other) == other and array.register(who, None, other, persist)
        elif action:
            done = array.preempt(who, key, other, _OF_NVME[cdw10 >> 8], abort=action == 2)
        else:
            done = array.reserve(who, key, _OF_NVME[cdw10 >> 8])
        return 0 if done else 0x4083


def nvme_report(at: Array, *, extended: bool) -> bytes:
    head = struct.pack("<IBH2xB", at.generation, _NVME_TYPES[at.type], len(at.keys), at.persists)
    hosts = [(who == at.holder or at.type == WEAR, key, who.encode()) for who, key in at.keys.items()]
    if extended:
        return head.ljust(64, b"\0") + b"".join(struct.pack("<2xB5xQ16s32x", *host) for host in hosts)
    return head.ljust(24, b"\0") + b"".join(struct.pack("<2xB5x8sQ", holds, who, key) for holds, key, who in hosts)
