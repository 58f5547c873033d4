# SPDX-License-Identifier: GPL-2.0-or-later
"""The gate's list of the raw commands that change data, compiled for the host."""

from __future__ import annotations

import ctypes as C

import pytest

SOURCE = """
#include <linux/types.h>
#include "changing.h"
int scsi(const __u8 *cdb) { return enf_scsi_changes(cdb); }
int io(int opcode) { return enf_nvme_io_reach(opcode); }
int admin(int opcode, __u32 nsid, __u32 cdw10) { return enf_nvme_admin_reach(opcode, nsid, cdw10); }
"""
NOTHING, OWN, NAMED, ALL = range(4)
# Each changing command, and a harmless one that looks most like it.
SCSI = {
    "WRITE(6), READ(6)": ("0a", "08"),
    "WRITE(10), READ(10)": ("2a", "28"),
    "WRITE(12), READ(12)": ("aa", "a8"),
    "WRITE(16), READ(16)": ("8a", "88"),
    "WRITE AND VERIFY(10), VERIFY(10)": ("2e", "2f"),
    "WRITE SAME(16), SYNCHRONIZE CACHE(16)": ("93", "91"),
    "UNMAP, GET LBA STATUS": ("42", "9e12"),
    "COMPARE AND WRITE, PERSISTENT RESERVE OUT": ("89", "5f05"),
    "FORMAT UNIT, MODE SELECT": ("04", "15"),
    "SANITIZE, SEND DIAGNOSTIC": ("4802", "1d"),
    "WRITE USING TOKEN, POPULATE TOKEN": ("8311", "8310"),
    "EXTENDED COPY, RECEIVE COPY RESULTS": ("8300", "8400"),
    "RESET WRITE POINTER, REPORT ZONES": ("9404", "9500"),
    "REMOVE ELEMENT AND TRUNCATE, READ CAPACITY(16)": ("9e18", "9e10"),
    "WRITE LONG(16), READ LONG(16)": ("9f11", "9e11"),
    "WRITE(32), READ(32)": ("7f00000000000018000b", "7f000000000000180009"),
    "WRITE SAME(32), VERIFY(32)": ("7f00000000000018000d", "7f00000000000018000a"),
    "ATA's erase, its unlock": ("b5ef0004", "b5ef0002"),
}
ATA = {  # command and feature
    "WRITE DMA EXT, READ DMA EXT": ((0x35, 0), (0x25, 0)),
    "WRITE SECTORS, SMART WRITE LOG": ((0x30, 0), (0xB0, 0xD6)),
    "WRITE FPDMA QUEUED, WRITE LOG EXT": ((0x61, 0), (0x3F, 0)),
    "DATA SET MANAGEMENT, IDENTIFY DEVICE": ((0x06, 1), (0xEC, 0)),
    "SECURITY ERASE UNIT, SECURITY UNLOCK": ((0xF4, 0), (0xF2, 0)),
    "BLOCK ERASE EXT, SANITIZE STATUS EXT": ((0xB4, 0x12), (0xB4, 0)),
}


@pytest.fixture(scope="module")
def gate(gcc):
    return C.CDLL(str(gcc(SOURCE, "-shared", "-fPIC")))


def changes(gate, cdb):
    return bool(gate.scsi(bytes(cdb).ljust(32, b"\0")))


@pytest.mark.parametrize("pair", SCSI)
def test_scsi(gate, pair):
    assert [changes(gate, bytes.fromhex(each)) for each in SCSI[pair]] == [True, False]


@pytest.mark.parametrize("pair", ATA)
@pytest.mark.parametrize(
    ("begin", "feature_at", "command_at"), [("a1", 3, 9), ("85", 4, 14), ("7f000000000000181ff0", 21, 25)]
)
def test_ata_in_each_form_of_its_pass_through(gate, pair, begin, feature_at, command_at):
    cdb = bytearray.fromhex(begin).ljust(32, b"\0")
    for (cdb[command_at], cdb[feature_at]), expected in zip(ATA[pair], (True, False), strict=True):
        assert changes(gate, cdb) is expected


def test_what_monitoring_multipath_and_fencing_send_passes_with_any_service_action(gate):
    opcodes = bytes.fromhex("00 03 12 16 17 1a 1b 1c 1d 25 35 37 3b 3c 4c 4d 55 56 57 5a 5e 5f a0 a2 a3 a4 c0")
    assert not any(changes(gate, (opcode, action)) for opcode in opcodes for action in range(256))


def test_nvme_reads_flushes_and_reservations_pass(gate):
    assert {gate.io(opcode) for opcode in (0x01, 0x04, 0x08, 0x09, 0x19, 0x79, 0x7D)} == {OWN}
    assert {gate.io(opcode) for opcode in (0x00, 0x02, 0x05, 0x0C, 0x0D, 0x0E, 0x11, 0x15, 0x7A, 0x81)} == {NOTHING}


def test_an_admin_command_of_nvme_changes_the_namespace_that_it_names_or_all(gate):
    everything = C.c_uint32(0xFFFFFFFF)
    assert (gate.admin(0x80, 2, 0), gate.admin(0x80, everything, 0), gate.admin(0x84, 0, 2)) == (NAMED, ALL, ALL)
    delete, create = 1, 0
    assert [gate.admin(0x0D, *each) for each in ((2, delete), (everything, delete), (0, create))] == [
        NAMED,
        ALL,
        NOTHING,
    ]
    assert {gate.admin(opcode, everything, 1) for opcode in (0x02, 0x06, 0x09, 0x0A, 0x14, 0x15, 0x82)} == {NOTHING}
