# The nodes that Prometheus scrapes.
- targets: ["a:8101", "b:8101", "c:8101"]
  labels: {cluster: compose}
