# SPDX-License-Identifier: GPL-2.0-or-later
"""Filesystems that outlive the stop of their resource in Pacemaker, on the store sqlite."""
