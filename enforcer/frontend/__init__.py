# SPDX-License-Identifier: GPL-2.0-or-later
"""Shared parts of the commands: the control socket's client, output, paths and the command log."""
