# SPDX-License-Identifier: GPL-2.0-or-later
"""Generates and rewrites policy files."""
