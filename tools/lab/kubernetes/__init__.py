# SPDX-License-Identifier: GPL-2.0-or-later
"""A real Kubernetes API server on loopback, and real kubelets in guests."""
