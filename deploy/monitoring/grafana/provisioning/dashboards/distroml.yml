apiVersion: 1
providers:
  - name: DistroML
    type: file
    options:
      path: /etc/grafana/dashboards
