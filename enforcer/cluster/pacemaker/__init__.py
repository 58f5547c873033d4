# SPDX-License-Identifier: GPL-2.0-or-later
"""Reads Pacemaker's configuration and state, and asks it whether a use may begin."""
