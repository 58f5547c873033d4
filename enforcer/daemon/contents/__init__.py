# SPDX-License-Identifier: GPL-2.0-or-later
"""Names the disks that nodes share although their hardware does not say so, by their content."""
