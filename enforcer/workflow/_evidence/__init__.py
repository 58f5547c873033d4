# SPDX-License-Identifier: GPL-2.0-or-later
"""Evidence that a device is in use: the record of older uses, and the scans that report to it."""
