# SPDX-License-Identifier: GPL-2.0-or-later
"""The other cluster software of a node: Pacemaker, the stacks of cluster filesystems, and fence agents."""
