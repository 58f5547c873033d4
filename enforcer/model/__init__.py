# SPDX-License-Identifier: GPL-2.0-or-later
"""The data types that all other parts use: resources, leases, requests, verdicts, errors.

Nothing here does I/O and nothing here imports another part of the package.
"""
