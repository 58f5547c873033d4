# SPDX-License-Identifier: GPL-2.0-or-later
# docs/helm.md explains these values.

# For the condition of a parent chart. False renders nothing, and the nodes keep what they have.
enabled: true

image:
  # The name in the archive of "make image". Give your own if you push the image to a registry.
  repository: localhost/mount-enforcer
  # The chart's version, if empty.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# The text of /etc/enforcer/policy.d/70-kubernetes.toml. If it is empty, a node keeps the policy that it has,
# and a new node enforces the shipped one.
policy: ""

# Without a policy: whether a new node begins with a trial, in which it only records. It changes no other node.
audit: false

# Keys of enforcer.toml, by section, as in {keeper: {progress_timeout: 30s}}. A node keeps all other keys.
settings: {}

# The path of the kubelet's kubeconfig on the nodes, if it is not found by itself.
kubeconfig: ""

# Remove mount-enforcer from all nodes, or from the nodes with these names. A node refuses while it holds leases.
remove: false
removeFrom: []

# How many nodes a rollout changes at once, as a number or as in 10%. Nodes that are down or have failed count too.
maxUnavailable: 1

# How often the kubelet asks a new pod whether its node is done. Each time, it starts a process.
probeSeconds: 10

podLabels: {}
podAnnotations: {}
# A node that these two leave out gets no gate.
nodeSelector: {}
affinity: {}
# A node without the gate would mount any volume, so the pod tolerates every taint.
tolerations:
  - operator: Exists
priorityClassName: system-node-critical
# For the pod. The daemons run outside of it.
resources:
  requests: {cpu: 1m, memory: 32Mi}
