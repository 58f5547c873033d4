# SPDX-License-Identifier: GPL-2.0-or-later
"""Surveys the disks of a node and plans its rules, for the commands. Nothing here prints."""
