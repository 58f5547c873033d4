# SPDX-License-Identifier: GPL-2.0-or-later
"""enforcerd, which judges the kernel's requests and holds the leases. Each subject has a folder."""
