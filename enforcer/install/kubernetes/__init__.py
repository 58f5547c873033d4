# SPDX-License-Identifier: GPL-2.0-or-later
"""The parts of ``enforcer setup --kubernetes``: the kubelet, its kubeconfig, and the files that are made of them."""
