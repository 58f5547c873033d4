# SPDX-License-Identifier: GPL-2.0-or-later
"""Shows the audit log and the answers that are made from it: on a terminal, as HTML, as CSV."""
