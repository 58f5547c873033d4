# SPDX-License-Identifier: GPL-2.0-or-later
"""Finds out whether a device is in use, by the kernel's counts and by scans."""
