# SPDX-License-Identifier: GPL-2.0-or-later
"""The feature that keeps an md array or a ZFS pool on one node."""
