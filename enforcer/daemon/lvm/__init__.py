# SPDX-License-Identifier: GPL-2.0-or-later
"""Leases for the volumes of LVM groups, and the stages that judge LVM's commands."""
