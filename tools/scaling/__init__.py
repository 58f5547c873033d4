# SPDX-License-Identifier: GPL-2.0-or-later
"""How the cost of each part grows with a site: one module for each part, with a function ``curves()``."""
