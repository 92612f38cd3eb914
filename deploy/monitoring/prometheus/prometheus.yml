# Scrapes the nodes in nodes.yml. See docs/cluster/monitoring.md.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [recording.rules.yml, alerts.rules.yml]

scrape_configs:
  - job_name: distroml  # the rules rely on this name
    scheme: https
    tls_config:
      ca_file: /run/secrets/distroml/ca.crt
    authorization:
      # distroml token create monitoring --role read --all-projects
      credentials_file: /run/secrets/distroml/token
    file_sd_configs:
      - files: [nodes.yml]
