# SPDX-License-Identifier: GPL-2.0-or-later
"""What all parts of the daemon stand on: its loop, tasks, threads and timers."""
