# SPDX-License-Identifier: GPL-2.0-or-later
"""Pods and claims in leases, in the audit log and in Events. Only for the Kubernetes store."""
