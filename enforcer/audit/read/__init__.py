# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads audit logs: their files, lines and records, also those of older versions."""
