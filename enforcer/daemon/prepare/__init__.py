# SPDX-License-Identifier: GPL-2.0-or-later
"""Runs the steps that rules want before a mount or an umount."""
