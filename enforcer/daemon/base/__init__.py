# SPDX-License-Identifier: GPL-2.0-or-later
"""The basis of all parts of the daemon: its loop, tasks, threads and timers."""
