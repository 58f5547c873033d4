# SPDX-License-Identifier: GPL-2.0-or-later
"""The hold, which keeps udev and the initramfs from starting stacks on enforced disks (docs/boot.md)."""
