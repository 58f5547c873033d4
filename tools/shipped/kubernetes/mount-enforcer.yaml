# SPDX-License-Identifier: GPL-2.0-or-later
# The lease store of mount-enforcer, for Kubernetes 1.30 or later: four kinds, a role, a FlowSchema and admission policies.
# Apply it once with "kubectl apply -f". Then run "enforcer setup --kubernetes" on each node.
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: diskleases.mount-enforcer.internal
spec:
  group: mount-enforcer.internal
  scope: Cluster
  names: {kind: DiskLease, plural: diskleases}
  versions:
    - name: v1
      served: true
      storage: true
      additionalPrinterColumns:
        - {name: Disk, type: string, jsonPath: .spec.disk}
        - {name: Node, type: string, jsonPath: .spec.shown.node}
        - {name: Pod, type: string, jsonPath: .spec.shown.pod}
        - {name: Claim, type: string, jsonPath: .spec.shown.claim}
        - {name: Mode, type: string, jsonPath: .spec.shown.mode}
        - {name: Since, type: date, jsonPath: .spec.shown.since}
      schema:
        openAPIV3Schema:
          description: All leases on one disk, and the state in which its filesystem was last unmounted.
          type: object
          properties:
            spec: {type: object, x-kubernetes-preserve-unknown-fields: true, x-kubernetes-map-type: atomic}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: nodesessions.mount-enforcer.internal
spec:
  group: mount-enforcer.internal
  scope: Cluster
  names: {kind: NodeSession, plural: nodesessions}
  versions:
    - name: v1
      served: true
      storage: true
      additionalPrinterColumns:
        - {name: Boot, type: string, jsonPath: .spec.boot}
        - {name: Renewed, type: date, jsonPath: .spec.renewed}
      schema:
        openAPIV3Schema:
          description: The renewals of one node, and its boots that are proven silent.
          type: object
          properties:
            spec: {type: object, x-kubernetes-preserve-unknown-fields: true, x-kubernetes-map-type: atomic}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: nodedisks.mount-enforcer.internal
spec:
  group: mount-enforcer.internal
  scope: Cluster
  names: {kind: NodeDisk, plural: nodedisks}
  versions:
    - name: v1
      served: true
      storage: true
      additionalPrinterColumns:
        - {name: Boot, type: string, jsonPath: .spec.boot}
        - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
      schema:
        openAPIV3Schema:
          description: The disks that one node sees, and a copy of its leases.
          type: object
          properties:
            spec: {type: object, x-kubernetes-preserve-unknown-fields: true, x-kubernetes-map-type: atomic}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: storestates.mount-enforcer.internal
spec:
  group: mount-enforcer.internal
  scope: Cluster
  names: {kind: StoreState, plural: storestates}
  versions:
    - name: v1
      served: true
      storage: true
      additionalPrinterColumns:
        - {name: Stopped, type: string, jsonPath: .spec.stopped}
      schema:
        openAPIV3Schema:
          description: The last stop of the lease store, after it went back in time.
          type: object
          properties:
            spec: {type: object, x-kubernetes-preserve-unknown-fields: true, x-kubernetes-map-type: atomic}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: mount-enforcer
rules:
  - apiGroups: [mount-enforcer.internal]
    resources: [diskleases, nodedisks]
    verbs: [get, list, create, update, delete]
  - apiGroups: [mount-enforcer.internal]
    resources: [nodesessions, storestates]
    verbs: [get, list, create, update]
  # For the taint of another node. A kubelet may already read its own pods, claims and volumes, and write Events.
  - apiGroups: [""]
    resources: [nodes]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: mount-enforcer
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: mount-enforcer}
subjects:
  - {apiGroup: rbac.authorization.k8s.io, kind: Group, name: "system:nodes"}
---
# A renewal gets the priority of the kubelet's own Lease. Its read of the Node has that already.
apiVersion: flowcontrol.apiserver.k8s.io/v1
kind: FlowSchema
metadata:
  name: mount-enforcer
spec:
  matchingPrecedence: 450  # before system-nodes (500), which takes all other requests of a node
  priorityLevelConfiguration: {name: node-high}
  distinguisherMethod: {type: ByUser}
  rules:
    - subjects:
        - {kind: Group, group: {name: "system:nodes"}}
      resourceRules:
        - {apiGroups: [mount-enforcer.internal], resources: [nodesessions], verbs: [get, create, update], clusterScope: true}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: mount-enforcer
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [mount-enforcer.internal]
        apiVersions: [v1]
        operations: [CREATE, UPDATE]
        resources: [diskleases, nodesessions, nodedisks]
  matchConditions:
    - name: a-node-writes
      expression: request.userInfo.username.startsWith('system:node:')
  variables:
    - name: me
      expression: request.userInfo.username.substring(size('system:node:'))
    - name: old
      expression: "oldObject == null ? dyn({}) : oldObject.spec"
    - name: labels
      expression: "oldObject != null && has(oldObject.metadata.labels) ? oldObject.metadata.labels : dyn({})"
  validations:
    - message: a node writes only leases in its own name; [node] name in enforcer.toml must be that of its kubelet
      expression: >-
        request.kind.kind != 'DiskLease' || !has(object.spec.holders) || object.spec.holders.all(node,
          node == variables.me || object.spec.holders[node].all(lease,
            has(variables.old.holders) && node in variables.old.holders && lease in variables.old.holders[node]))
    - message: a node renews only its own session; [node] name in enforcer.toml must be that of its kubelet
      expression: >-
        request.kind.kind != 'NodeSession' || object.metadata.name == variables.me ||
        ['beat', 'boot', 'session', 'after', 'ttl', 'sawTaint', 'machine'].all(key,
          key in object.spec ? key in variables.old && object.spec[key] == variables.old[key] : !(key in variables.old))
    - message: a node does not take back the fencing of another node
      expression: >-
        request.kind.kind != 'NodeSession' || object.metadata.name == variables.me || !has(variables.old.fenced) ||
        (has(object.spec.fenced) && variables.old.fenced.all(boot, boot in object.spec.fenced))
    # Any node may add the label that keeps a record out of Velero's backups.
    - message: a node publishes only its own disks; [node] name in enforcer.toml must be that of its kubelet
      expression: >-
        request.kind.kind != 'NodeDisk' || object.metadata.name == variables.me ||
        (oldObject != null && object.spec == oldObject.spec &&
          object.metadata.?finalizers.orValue([]) == oldObject.metadata.?finalizers.orValue([]) &&
          object.metadata.?labels[?'velero.io/exclude-from-backup'].orValue('') == 'true' &&
          size(object.metadata.labels) == size(variables.labels) + 1 &&
          variables.labels.all(key, object.metadata.labels[?key] == variables.labels[?key]))
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: mount-enforcer
spec: {policyName: mount-enforcer, validationActions: [Deny]}
---
# A node that misses its session takes the store for a restored copy, and stops all grants.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: mount-enforcer-deletion
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [mount-enforcer.internal]
        apiVersions: [v1]
        operations: [DELETE]
        resources: [nodesessions, storestates]
  validations:
    - message: the lease store needs this record; a node is removed with "enforcer node retire NAME"
      expression: "false"
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: mount-enforcer-deletion
spec: {policyName: mount-enforcer-deletion, validationActions: [Deny]}
