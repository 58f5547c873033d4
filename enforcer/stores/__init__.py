# SPDX-License-Identifier: GPL-2.0-or-later
"""The lease stores: their interface, the rules that they share, and a folder or file for each."""
