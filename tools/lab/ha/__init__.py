# SPDX-License-Identifier: GPL-2.0-or-later
"""Pacemaker clusters on two Debian machines, built as the guides of Red Hat and SUSE describe them."""
