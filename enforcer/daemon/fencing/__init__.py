# SPDX-License-Identifier: GPL-2.0-or-later
"""Fences nodes, and reports fencings and takeovers."""
