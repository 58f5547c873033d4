# SPDX-License-Identifier: GPL-2.0-or-later
"""One function gives every answer of SCSI and NVMe its meaning."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from enforcer.storage.commands.answers import CommandOutcome, NvmeAnswer, ScsiAnswer, classify


def fixed(key, asc=0, ascq=0, form=0x70):
    return ScsiAnswer(2, bytes((form, 0, key, 0, 0, 0, 0, 10, 0, 0, 0, 0, asc, ascq, 0, 0, 0, 0)))


def descriptor(key, asc=0, ascq=0):
    return ScsiAnswer(2, bytes((0x72, key, asc, ascq, 0, 0, 0, 0)))


SENSES = [
    ((1, 0x17, 1), CommandOutcome.DONE),
    ((2, 4, 0x0A), CommandOutcome.TRY_AGAIN),
    ((6, 4, 0x0A), CommandOutcome.TRY_AGAIN),
    ((2, 4, 0x01), CommandOutcome.TRY_AGAIN),
    ((6, 0x2A, 6), CommandOutcome.TRY_AGAIN),
    ((2, 4, 0x0B), CommandOutcome.TRY_ANOTHER_PATH),
    ((2, 4, 0x0C), CommandOutcome.TRY_ANOTHER_PATH),
    ((2, 4, 0x12), CommandOutcome.TRY_ANOTHER_PATH),
    ((2, 4, 0x03), CommandOutcome.TRY_ANOTHER_PATH),
    ((5, 0x25, 0), CommandOutcome.TRY_ANOTHER_PATH),
    ((5, 0x20, 0), CommandOutcome.UNSUPPORTED),
    ((5, 0x24, 0), CommandOutcome.UNSUPPORTED),
    ((2, 0x3A, 0), CommandOutcome.FAILED),
    ((4, 0x44, 0), CommandOutcome.FAILED),
    ((0xB, 0, 6), CommandOutcome.FAILED),
]


@pytest.mark.parametrize("repeatable", [False, True])
@pytest.mark.parametrize(
    ("answer", "outcome"),
    [
        *((form(*sense), outcome) for sense, outcome in SENSES for form in (fixed, descriptor)),
        (fixed(5, 0x26, 0, form=0xF0), CommandOutcome.UNSUPPORTED),
        (fixed(3, 0x0C, 0, form=0x71), CommandOutcome.TRY_AGAIN),  # the error of an earlier write
        (ScsiAnswer(0), CommandOutcome.DONE),
        (ScsiAnswer(0x18), CommandOutcome.CONFLICT),
        (ScsiAnswer(0x18, host=0x11), CommandOutcome.CONFLICT),  # older kernels add DID_NEXUS_FAILURE
        (ScsiAnswer(0x08), CommandOutcome.TRY_AGAIN),
        (ScsiAnswer(0x28), CommandOutcome.TRY_AGAIN),
        (ScsiAnswer(2), CommandOutcome.FAILED),
        (ScsiAnswer(0, host=3), CommandOutcome.FAILED),
        (NvmeAnswer(0), CommandOutcome.DONE),
        (NvmeAnswer(0x4083), CommandOutcome.CONFLICT),
        (NvmeAnswer(0x4001), CommandOutcome.UNSUPPORTED),
        (NvmeAnswer(0x303), CommandOutcome.TRY_AGAIN),
        (NvmeAnswer(0x82), CommandOutcome.TRY_AGAIN),
        (NvmeAnswer(0x4082), CommandOutcome.FAILED),
        (NvmeAnswer(0x302), CommandOutcome.TRY_ANOTHER_PATH),
        (NvmeAnswer(0x6), CommandOutcome.FAILED),
    ],
)
def test_an_answer_has_its_outcome(answer, outcome, repeatable):
    assert classify(answer, repeatable=repeatable).outcome is outcome


@pytest.mark.parametrize(
    "answer",
    [
        ScsiAnswer(0x40),
        fixed(0xB, 0x47, 0),
        *(ScsiAnswer(0, host=host) for host in (0x01, 0x02, 0x05, 0x07, 0x08, 0x0B, 0x0E, 0x0F)),
        NvmeAnswer(0x370),
        NvmeAnswer(0x371),
    ],
)
def test_a_command_that_may_have_been_executed_is_repeated_only_if_that_does_no_harm(answer):
    harmless, preemption = classify(answer, repeatable=True), classify(answer, repeatable=False)
    assert harmless.retry_at_once or harmless.outcome in (CommandOutcome.TRY_AGAIN, CommandOutcome.TRY_ANOTHER_PATH)
    assert preemption.outcome is CommandOutcome.FAILED and not preemption.retry_at_once


@given(st.integers(0, 255), st.binary(max_size=32), st.integers(0, 255), st.booleans())
def test_no_scsi_answer_is_done_unless_it_is_good_or_recovered(status, sense, host, repeatable):
    meaning = classify(ScsiAnswer(status, sense, host), repeatable=repeatable)
    assert meaning.outcome is not CommandOutcome.DONE or (status, host) == (0, 0) or status == 2
    assert meaning.outcome is CommandOutcome.DONE or meaning.message or meaning.link_down


@given(st.integers(0, 0x7FFF), st.booleans())
def test_no_nvme_answer_is_done_unless_its_code_is_zero(status, repeatable):
    assert (classify(NvmeAnswer(status), repeatable=repeatable).outcome is CommandOutcome.DONE) == (not status & 0x7FF)
