# SPDX-License-Identifier: GPL-2.0-or-later
"""Show the audit log and the views made from it: on a terminal, as HTML, or as CSV."""
