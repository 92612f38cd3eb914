# Ships what distroml-node --ecs-log-dir writes to Elasticsearch. One Filebeat on each host; see deploy/monitoring/elk/README.md.
filebeat.inputs:
  - type: filestream
    id: distroml
    paths:
      - ${DISTROML_ECS_LOG_DIR:/var/log/distroml}/*.ndjson
    # Names are never used again. Inodes are, and a fingerprint would wait until a file has 1 KiB.
    file_identity.path: ~
    prospector.scanner.fingerprint.enabled: false
    prospector.scanner.check_interval: 1s
    parsers:
      - ndjson:
          target: ""
          overwrite_keys: true
          expand_keys: true
          add_error_key: true
          # A line that is sent twice is stored once.
          document_id: event.id
    processors:
      # document_id takes the field out of the line, so a search for it would find nothing.
      - copy_fields:
          fields:
            - from: "@metadata._id"
              to: event.id
          # A line that is not JSON has no id.
          ignore_missing: true
          fail_on_error: false

output.elasticsearch:
  hosts: ["${ELASTICSEARCH_URL:https://localhost:9200}"]
  api_key: ${ELASTICSEARCH_API_KEY}
  # ssl.certificate_authorities: [/etc/filebeat/elasticsearch-ca.crt]
  index: logs-%{[event.dataset]:distroml.node}-default

# Elasticsearch's own template for logs-*-* makes these data streams.
setup.template.enabled: false
setup.ilm.enabled: false
