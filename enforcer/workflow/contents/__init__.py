# SPDX-License-Identifier: GPL-2.0-or-later
"""The comparison of disks by their content, where no name tells whether nodes share them. No I/O."""
