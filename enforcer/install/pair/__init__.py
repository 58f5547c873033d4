# SPDX-License-Identifier: GPL-2.0-or-later
"""The parts of ``enforcer setup --pair``: the shared disk, the settings and the services of one of two nodes."""
