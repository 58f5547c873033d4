# SPDX-License-Identifier: GPL-2.0-or-later
"""Free space in the daemon's own directories: their reserves, and the findings when it runs out."""
