apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: distroml
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: distroml}
  policyTypes: [Ingress]
  ingress:
    # Ranks meet at any port and authenticate nobody, so only nodes may reach those.
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: distroml}
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: distroml-operator}
        - namespaceSelector:
            matchLabels: {distroml.io/client: "true"}
      ports:
        - {port: 8101}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: distroml-operator
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: distroml-operator}
  policyTypes: [Ingress]
