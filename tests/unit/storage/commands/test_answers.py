# SPDX-License-Identifier: GPL-2.0-or-later
"""One function gives every answer of SCSI and NVMe its meaning."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from enforcer.storage.commands.answers import NvmeAnswer, Outcome, ScsiAnswer, classify


def fixed(key, asc=0, ascq=0, form=0x70):
    return ScsiAnswer(2, bytes((form, 0, key, 0, 0, 0, 0, 10, 0, 0, 0, 0, asc, ascq, 0, 0, 0, 0)))


def descriptor(key, asc=0, ascq=0):
    return ScsiAnswer(2, bytes((0x72, key, asc, ascq, 0, 0, 0, 0)))


SENSES = [
    ((1, 0x17, 1), Outcome.DONE),
    ((2, 4, 0x0A), Outcome.TRY_AGAIN),
    ((6, 4, 0x0A), Outcome.TRY_AGAIN),
    ((2, 4, 0x01), Outcome.TRY_AGAIN),
    ((6, 0x2A, 6), Outcome.TRY_AGAIN),
    ((2, 4, 0x0B), Outcome.TRY_ANOTHER_PATH),
    ((2, 4, 0x0C), Outcome.TRY_ANOTHER_PATH),
    ((2, 4, 0x12), Outcome.TRY_ANOTHER_PATH),
    ((2, 4, 0x03), Outcome.TRY_ANOTHER_PATH),
    ((5, 0x25, 0), Outcome.TRY_ANOTHER_PATH),
    ((5, 0x20, 0), Outcome.UNSUPPORTED),
    ((5, 0x24, 0), Outcome.UNSUPPORTED),
    ((2, 0x3A, 0), Outcome.FAILED),
    ((4, 0x44, 0), Outcome.FAILED),
    ((0xB, 0, 6), Outcome.FAILED),
]


@pytest.mark.parametrize("repeatable", [False, True])
@pytest.mark.parametrize(
    ("answer", "outcome"),
    [
        *((form(*sense), outcome) for sense, outcome in SENSES for form in (fixed, descriptor)),
        (fixed(5, 0x26, 0, form=0xF0), Outcome.UNSUPPORTED),
        (fixed(3, 0x0C, 0, form=0x71), Outcome.TRY_AGAIN),  # the error of an earlier write
        (ScsiAnswer(0), Outcome.DONE),
        (ScsiAnswer(0x18), Outcome.CONFLICT),
        (ScsiAnswer(0x18, host=0x11), Outcome.CONFLICT),  # older kernels add DID_NEXUS_FAILURE
        (ScsiAnswer(0x08), Outcome.TRY_AGAIN),
        (ScsiAnswer(0x28), Outcome.TRY_AGAIN),
        (ScsiAnswer(2), Outcome.FAILED),
        (ScsiAnswer(0, host=3), Outcome.FAILED),
        (NvmeAnswer(0), Outcome.DONE),
        (NvmeAnswer(0x4083), Outcome.CONFLICT),
        (NvmeAnswer(0x4001), Outcome.UNSUPPORTED),
        (NvmeAnswer(0x303), Outcome.TRY_AGAIN),
        (NvmeAnswer(0x82), Outcome.TRY_AGAIN),
        (NvmeAnswer(0x4082), Outcome.FAILED),
        (NvmeAnswer(0x302), Outcome.TRY_ANOTHER_PATH),
        (NvmeAnswer(0x6), Outcome.FAILED),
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
    assert harmless.at_once or harmless.outcome in (Outcome.TRY_AGAIN, Outcome.TRY_ANOTHER_PATH)
    assert preemption.outcome is Outcome.FAILED and not preemption.at_once


@given(st.integers(0, 255), st.binary(max_size=32), st.integers(0, 255), st.booleans())
def test_no_scsi_answer_is_done_unless_it_is_good_or_recovered(status, sense, host, repeatable):
    meaning = classify(ScsiAnswer(status, sense, host), repeatable=repeatable)
    assert meaning.outcome is not Outcome.DONE or (status, host) == (0, 0) or status == 2
    assert meaning.outcome is Outcome.DONE or meaning.says or meaning.link_down


@given(st.integers(0, 0x7FFF), st.booleans())
def test_no_nvme_answer_is_done_unless_its_code_is_zero(status, repeatable):
    assert (classify(NvmeAnswer(status), repeatable=repeatable).outcome is Outcome.DONE) == (not status & 0x7FF)
