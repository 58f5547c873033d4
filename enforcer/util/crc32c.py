# SPDX-License-Identifier: GPL-2.0-or-later
"""CRC-32C, which the standard library lacks."""


def _build_table() -> tuple[int, ...]:
    made = []
    for value in range(256):
        for _ in range(8):
            value = value >> 1 ^ (0x82F63B78 if value & 1 else 0)
        made.append(value)
    return tuple(made)


_CRC32C = _build_table()


def crc32c(data: bytes, crc: int) -> int:
    """Compute the kernel's crc32c(): Castagnoli, reflected, without the final inversion."""
    for byte in data:
        crc = crc >> 8 ^ _CRC32C[(crc ^ byte) & 0xFF]
    return crc
