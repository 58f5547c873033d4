# SPDX-License-Identifier: GPL-2.0-or-later
"""The boot: the programs that start held stacks and late mounts, and in the folders what prepares them."""
