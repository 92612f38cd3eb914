# Only the operator talks to Kubernetes.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: distroml-operator
  namespace: distroml
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: distroml-operator
rules:
  - {apiGroups: [distroml.io], resources: [trainingjobs], verbs: [list, watch, patch]}
  - {apiGroups: [distroml.io], resources: [trainingjobs/status], verbs: [patch]}
  - {apiGroups: [""], resources: [events], verbs: [create]}
  - {apiGroups: [""], resources: [secrets], resourceNames: [distroml-token], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: distroml-operator
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: distroml-operator}
subjects:
  - {kind: ServiceAccount, name: distroml-operator, namespace: distroml}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: distroml-operator
  namespace: distroml
rules:
  - {apiGroups: [apps], resources: [statefulsets/scale], resourceNames: [distroml-learner], verbs: [get, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: distroml-operator
  namespace: distroml
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: distroml-operator}
subjects:
  - {kind: ServiceAccount, name: distroml-operator, namespace: distroml}
---
# Whoever may view or edit a namespace may do the same with its TrainingJobs.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: distroml-view
  labels: {rbac.authorization.k8s.io/aggregate-to-view: "true"}
rules:
  - {apiGroups: [distroml.io], resources: [trainingjobs], verbs: [get, list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: distroml-edit
  labels: {rbac.authorization.k8s.io/aggregate-to-edit: "true"}
rules:
  - {apiGroups: [distroml.io], resources: [trainingjobs], verbs: [create, update, patch, delete, deletecollection]}
