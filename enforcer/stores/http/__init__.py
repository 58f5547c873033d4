# SPDX-License-Identifier: GPL-2.0-or-later
"""HTTP and TLS for the stores etcd and Kubernetes."""
