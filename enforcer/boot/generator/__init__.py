# SPDX-License-Identifier: GPL-2.0-or-later
"""The systemd generator. It runs from an early copy, before the package may be mounted."""
