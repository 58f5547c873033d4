# SPDX-License-Identifier: GPL-2.0-or-later
"""The meaning of every answer of SCSI and NVMe. No I/O.

Codes: SAM-5 5.3 (status), SPC-4 4.5 (sense) and 5.15.2.4 (ALUA), NVMe 2.0 3.3.3.2, include/scsi/scsi_status.h (host).
"""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple


class CommandOutcome(Enum):
    """The next step for the sender of a command."""

    DONE = auto()
    CONFLICT = auto()  # with a reservation
    UNSUPPORTED = auto()
    TRY_AGAIN = auto()
    TRY_ANOTHER_PATH = auto()
    FAILED = auto()


class ScsiAnswer(NamedTuple):
    """The status of the target, its sense data, and the status of this node's adapter."""

    status: int
    sense: bytes = b""
    host: int = 0


class NvmeAnswer(NamedTuple):
    """The status field of a completion, without its phase bit."""

    status: int


class Cancelled:
    """The driver has stopped waiting for the answer, as when a connection drops.

    The command may have been executed.
    """


CommandAnswer = ScsiAnswer | NvmeAnswer | Cancelled


class AnswerMeaning(NamedTuple):
    """An outcome, and a clause that describes it."""

    outcome: CommandOutcome
    message: str = ""
    # The cause has passed with this answer, so a few immediate tries come before the outcome.
    retry_at_once: bool = False
    in_transition: bool = False
    link_down: bool = False  # the path does not reach the LUN, so its registration may be gone when it returns


_GOOD, _CHECK_CONDITION, _CONFLICT, _TASK_ABORTED = 0x00, 0x02, 0x18, 0x40
_BUSY = (0x08, 0x28, 0x30)  # BUSY, TASK SET FULL, ACA ACTIVE
_RECOVERED, _NOT_READY, _ILLEGAL_REQUEST, _UNIT_ATTENTION, _ABORTED_COMMAND = 0x1, 0x2, 0x5, 0x6, 0xB
_NO_SUCH_LUN, _IN_TRANSITION = 0x2500, 0x040A
_SOON_READY = (0x0401, 0x0407, 0x041D)  # becoming ready, operation in progress, configuration in progress
_PORT_STATES = {0x040B: "is on standby", 0x040C: "is unavailable", 0x0412: "is offline"}
_PASSIVE = (0x0400, 0x0402, 0x0403)  # the passive controller of an array without ALUA answers so
_RECONNECTING = 0x0E  # DID_TRANSPORT_DISRUPTED
_LINK_DOWN = (0x01, 0x0F, 0x14)  # DID_NO_CONNECT, DID_TRANSPORT_FAILFAST, DID_TRANSPORT_MARGINAL
# DID_BUS_BUSY, DID_ABORT, DID_ERROR, DID_RESET, DID_SOFT_ERROR, DID_IMM_RETRY, DID_REQUEUE
_INTERRUPTED = (0x02, 0x05, 0x07, 0x08, 0x0B, 0x0C, 0x0D)

_DO_NOT_RETRY = 0x4000
_NVME_CONFLICT = 0x083
_NVME_UNKNOWN = (0x001, 0x002, 0x018)  # Invalid Opcode, Invalid Field, Host Identifier Inconsistent Format
_NVME_SOON_READY = (0x021, 0x082)  # Command Interrupted, Namespace Not Ready
_ANA_STATES = {0x301: "has lost the namespace", 0x302: "is inaccessible"}
_ANA_TRANSITION = 0x303
_PATH_ERROR = 0x3  # a type of status codes

_TRANSITION = AnswerMeaning(
    CommandOutcome.TRY_AGAIN, "its port is in transition between two controllers", in_transition=True
)
_NOT_READY_YET = AnswerMeaning(CommandOutcome.TRY_AGAIN, "the storage is not ready")


def classify(answer: CommandAnswer, *, repeatable: bool) -> AnswerMeaning:
    """Classify the answer to a command.

    ``repeatable``: the command does no harm if it is executed twice. Any other command, such as a preemption, is only
    tried again if the answer proves that it was not executed.
    """
    if isinstance(answer, Cancelled):
        outcome = CommandOutcome.TRY_ANOTHER_PATH if repeatable else CommandOutcome.FAILED
        return AnswerMeaning(outcome, "the command was interrupted, and its answer is lost")
    return (
        _classify_scsi(answer, repeatable)
        if isinstance(answer, ScsiAnswer)
        else _classify_nvme(answer.status, repeatable)
    )


def sense_codes(sense: bytes) -> tuple[int, int]:
    """Read the sense key, and ASC and ASCQ as one number, in fixed or descriptor format.

    Missing ones are 0.
    """
    if len(sense) < 3:
        return 0, 0
    key, code = (sense[1], sense[2:4]) if sense[0] & 0x7F in (0x72, 0x73) else (sense[2], sense[12:14])
    return key & 0xF, int.from_bytes(code.ljust(2, b"\0"), "big")


def _classify_scsi(answer: ScsiAnswer, repeatable: bool) -> AnswerMeaning:
    if answer.status == _GOOD and answer.host:
        if answer.host == _RECONNECTING and repeatable:
            return AnswerMeaning(CommandOutcome.TRY_AGAIN, link_down=True)
        if answer.host in _LINK_DOWN and repeatable:
            return AnswerMeaning(CommandOutcome.TRY_ANOTHER_PATH, link_down=True)
        message = f"the adapter answered with status {answer.host:#x}"
        return AnswerMeaning(CommandOutcome.FAILED, message, retry_at_once=repeatable and answer.host in _INTERRUPTED)
    if answer.status == _GOOD:
        return AnswerMeaning(CommandOutcome.DONE)
    if answer.status == _CONFLICT:
        return AnswerMeaning(CommandOutcome.CONFLICT, "a reservation refuses the command")
    if answer.status in _BUSY:
        return AnswerMeaning(CommandOutcome.TRY_AGAIN, "the storage is busy")
    if answer.status != _CHECK_CONDITION:
        message = f"the storage answered with status {answer.status:#x}"
        return AnswerMeaning(
            CommandOutcome.FAILED, message, retry_at_once=repeatable and answer.status == _TASK_ABORTED
        )
    key, code = sense_codes(answer.sense)
    sense = f"sense {key:x}/{code >> 8:02x}/{code & 0xFF:02x}"
    message = f"the storage answered with {sense}"
    if key in (_NOT_READY, _UNIT_ATTENTION) and code == _IN_TRANSITION:
        return _TRANSITION
    deferred = answer.sense[:1] in (b"\x71", b"\xf1", b"\x73")  # the error of an earlier command, in this one's place
    if key == _UNIT_ATTENTION or deferred:
        return AnswerMeaning(CommandOutcome.TRY_AGAIN, message, retry_at_once=True)
    if key == _RECOVERED:
        return AnswerMeaning(CommandOutcome.DONE)
    if key == _ILLEGAL_REQUEST:
        if code == _NO_SUCH_LUN:
            return AnswerMeaning(CommandOutcome.TRY_ANOTHER_PATH, link_down=True)
        return AnswerMeaning(CommandOutcome.UNSUPPORTED, message)
    if key == _NOT_READY and code in _SOON_READY:
        return _NOT_READY_YET
    if key == _NOT_READY and code in (*_PORT_STATES, *_PASSIVE):
        return AnswerMeaning(CommandOutcome.TRY_ANOTHER_PATH, f"its port {_PORT_STATES.get(code, 'is not ready')}")
    if key == _ABORTED_COMMAND:  # QEMU aborts each command that its host forbids, so waiting would not end that
        return AnswerMeaning(
            CommandOutcome.FAILED, f"the storage or a hypervisor aborts the command ({sense})", retry_at_once=repeatable
        )
    return AnswerMeaning(CommandOutcome.FAILED, message)


def _classify_nvme(status: int, repeatable: bool) -> AnswerMeaning:
    code = status & 0x7FF
    message = f"the storage answered with status {code:#x}"
    if not code:
        return AnswerMeaning(CommandOutcome.DONE)
    if code == _NVME_CONFLICT:
        return AnswerMeaning(CommandOutcome.CONFLICT, "a reservation refuses the command")
    if code in _NVME_UNKNOWN:
        return AnswerMeaning(CommandOutcome.UNSUPPORTED, message)
    if code == _ANA_TRANSITION:
        return _TRANSITION
    if code in _NVME_SOON_READY and not status & _DO_NOT_RETRY:
        return _NOT_READY_YET
    if code in _ANA_STATES:
        return AnswerMeaning(CommandOutcome.TRY_ANOTHER_PATH, f"its controller {_ANA_STATES[code]}")
    if code >> 8 == _PATH_ERROR and repeatable:
        return AnswerMeaning(CommandOutcome.TRY_ANOTHER_PATH, message)
    return AnswerMeaning(CommandOutcome.FAILED, message)
