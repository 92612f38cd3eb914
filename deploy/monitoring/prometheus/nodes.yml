# The APIs of the voters, under names that their certificates have. Prometheus notices changes to this file.
- targets: ["gpu-a.example:8101", "gpu-b.example:8101", "gpu-c.example:8101"]
  labels:
    cluster: main  # the rules and the dashboard tell clusters apart by this label
