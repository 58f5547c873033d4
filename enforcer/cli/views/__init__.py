# SPDX-License-Identifier: GPL-2.0-or-later
"""Draws the daemon's answers as tables and lines for people."""
