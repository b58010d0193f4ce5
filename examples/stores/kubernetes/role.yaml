# Apply this in the pods' namespace, and give them `serviceAccountName: distlock`.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: distlock
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: distlock
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    # Only `LockClient::list` needs `list`.
    verbs: [get, create, update, list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: distlock
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: distlock
subjects:
  - kind: ServiceAccount
    name: distlock
