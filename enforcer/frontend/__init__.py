# SPDX-License-Identifier: GPL-2.0-or-later
"""What the commands share: the control socket's client, output, paths and the command log."""
