# The API and the dashboard. Only voters are behind it, so no token passes a pod that runs jobs.
apiVersion: v1
kind: Service
metadata:
  name: distroml
  labels: {app.kubernetes.io/name: distroml}
spec:
  selector: {app.kubernetes.io/name: distroml, app.kubernetes.io/component: voter}
  ports:
    - {name: https, port: 8101, targetPort: https, appProtocol: https}
---
# Gives each node a name, such as distroml-0.distroml-nodes.
apiVersion: v1
kind: Service
metadata:
  name: distroml-nodes
  labels: {app.kubernetes.io/name: distroml}
spec:
  clusterIP: None
  publishNotReadyAddresses: true # no voter is ready before they have found each other
  selector: {app.kubernetes.io/name: distroml}
  ports:
    - {name: peers, port: 7101, targetPort: peers}
    - {name: https, port: 8101, targetPort: https}
