# SPDX-License-Identifier: GPL-2.0-or-later
"""The lease store on the Kubernetes API, and the pods and claims that use its disks."""
