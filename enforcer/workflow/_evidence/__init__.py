# SPDX-License-Identifier: GPL-2.0-or-later
"""Evidence that a device is in use: the record of older uses, its scans, and the proofs for a usable lease."""
