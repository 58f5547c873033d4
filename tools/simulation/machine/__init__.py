# SPDX-License-Identifier: GPL-2.0-or-later
"""One simulated node: its kernel, gate, devices and programs."""
