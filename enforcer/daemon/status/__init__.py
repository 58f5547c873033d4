# SPDX-License-Identifier: GPL-2.0-or-later
"""Answers the queries about this node: its status, layers and keys."""
