# SPDX-License-Identifier: GPL-2.0-or-later
"""Plans the first set-up of a node: its policy, and the reasons to stop before that enforces."""
