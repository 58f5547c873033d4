# SPDX-License-Identifier: GPL-2.0-or-later
"""The virtual machines of the lab: hardware, disks, images and the agent inside."""
