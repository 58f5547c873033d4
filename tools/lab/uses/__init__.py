# SPDX-License-Identifier: GPL-2.0-or-later
"""The programs and stacks by which a guest uses a disk."""
