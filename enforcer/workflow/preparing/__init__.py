# SPDX-License-Identifier: GPL-2.0-or-later
"""What a rule has done on this node before a mount, and taken back after it."""
