# SPDX-License-Identifier: GPL-2.0-or-later
"""Sends commands to multipathd by its socket (libmpathcmd/mpath_cmd.c).

Its own client would cost a process for each.
"""

from __future__ import annotations

import asyncio
import errno
import socket
import struct

SOCKET = "\0/org/kernel/linux/storage/multipathd"
MAX_ANSWER_BYTES = 1 << 16
_LENGTH, _CREDENTIALS = struct.Struct("N"), struct.Struct("3i")


class MultipathdSocket:
    """The multipathd of this node. Tests put another object in its place."""

    def __init__(self, address: str = SOCKET) -> None:
        self._address = address

    async def ask(self, command: str, within_s: float) -> str:
        """Send a command and return the answer.

        Raises ConnectionRefusedError if multipathd does not run, TimeoutError, and other OSErrors.
        """
        async with asyncio.timeout(within_s):
            reader, writer = await asyncio.open_unix_connection(self._address)
            try:
                peer = writer.get_extra_info("socket").getsockopt(
                    socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size
                )
                if _CREDENTIALS.unpack(peer)[1]:  # any user can bind an abstract address
                    raise ConnectionRefusedError(errno.ECONNREFUSED, "the socket of multipathd is not root's")
                text = command.encode() + b"\0"
                writer.write(_LENGTH.pack(len(text)) + text)
                (length,) = _LENGTH.unpack(await reader.readexactly(_LENGTH.size))
                answer = await reader.readexactly(min(length, MAX_ANSWER_BYTES))
            except asyncio.IncompleteReadError:
                raise ConnectionResetError(errno.ECONNRESET, "multipathd has ended the connection") from None
            finally:
                writer.close()
        return answer.rstrip(b"\0\n").decode(errors="replace")
