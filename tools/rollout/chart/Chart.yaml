# SPDX-License-Identifier: GPL-2.0-or-later
apiVersion: v2
name: mount-enforcer
description: Installs mount-enforcer on the nodes, which keeps a second node from writing to a volume
type: application
version: 0.7.0
appVersion: 0.7.0
kubeVersion: ">=1.30.0-0"
