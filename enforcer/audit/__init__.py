# SPDX-License-Identifier: GPL-2.0-or-later
"""The audit log: builds, chains, writes and verifies records, and notifies refused callers.

Nothing here delays a verdict: any failure is counted and reported, and the verdict stands.
"""
