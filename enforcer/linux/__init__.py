# SPDX-License-Identifier: GPL-2.0-or-later
"""Small helpers for /proc, files and child processes, which need only the standard library.

A name on the system is bytes until it is shown. It may hold any byte but NUL, so a table of /proc is cut only at the
bytes that the kernel escapes, never with ``splitlines()`` or a bare ``split()``.
"""
