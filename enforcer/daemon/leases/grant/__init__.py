# SPDX-License-Identifier: GPL-2.0-or-later
"""Takes leases, and checks a grant before it admits a writer."""
