# Every node reports on the whole cluster. So these rules take the max over nodes, never the sum.
groups:
  - name: distroml.recording
    rules:
      # Join with this to leave out the stale view of a node that is cut off.
      - record: instance:distroml_raft_has_leader:true
        expr: distroml_raft_has_leader == 1

      - record: node:distroml_node_status:max
        expr: >-
          max by (cluster, node, status)
          (distroml_node_status and on (cluster, instance) instance:distroml_raft_has_leader:true)
      - record: node:distroml_slots:max
        expr: >-
          max by (cluster, node, state)
          (distroml_slots and on (cluster, instance) instance:distroml_raft_has_leader:true)
      - record: node:distroml_cpu_usage:ratio
        expr: >-
          max by (cluster, node)
          (distroml_node_cpu_usage_ratio and on (cluster, instance) instance:distroml_raft_has_leader:true)
      - record: node:distroml_memory_usage:ratio
        expr: >-
          max by (cluster, node) (
            distroml_node_memory_bytes / distroml_node_memory_limit_bytes
            and on (cluster, instance) instance:distroml_raft_has_leader:true
          )

      - record: project:distroml_quota_usage:ratio
        expr: >-
          max by (cluster, project, resource) (
            distroml_project_usage / (distroml_project_quota > 0)
            and on (cluster, instance) instance:distroml_raft_has_leader:true
          )
      - record: project:distroml_seconds:increase1h
        expr: max by (cluster, project, part) (increase(distroml_project_seconds_total[1h]))
      - record: project:distroml_lost_seconds:increase1h
        expr: max by (cluster, project, cause) (increase(distroml_project_lost_seconds_total[1h]))
      # Goodput: of the time outside the queue and pauses, the share that went neither into starts nor into failures.
      # A failure can cost work from before the hour, hence the clamp.
      - record: project:distroml_goodput:ratio1h
        expr: >-
          clamp_min(
            sum without (part) (project:distroml_seconds:increase1h{part=~"training|waiting|recovering"})
            - sum without (cause) (project:distroml_lost_seconds:increase1h), 0
          )
          / (sum without (part) (project:distroml_seconds:increase1h{part!~"queued|paused"}) > 0)

      # The same over the life of a job. One that has had no failure has no series of losses.
      - record: job_id:distroml_goodput:ratio
        expr: >-
          max by (cluster, project, job_id, name) (
            clamp_min(
              sum without (part) (distroml_job_seconds_total{part=~"training|waiting|recovering"})
              - sum without (cause) (distroml_job_lost_seconds_total)
              or sum without (part) (distroml_job_seconds_total{part="training"}), 0
            )
            / (sum without (part) (distroml_job_seconds_total{part!~"queued|paused"}) > 0)
          )
      - record: job_id:distroml_current_part_seconds:max
        expr: max by (cluster, project, job_id, name, part) (distroml_job_current_part_seconds)
      - record: job_id:distroml_job_step:max
        expr: >-
          max by (cluster, job_id, name)
          (distroml_job_step and on (cluster, instance) instance:distroml_raft_has_leader:true)
      - record: job_id:distroml_save_age_seconds:min
        expr: >-
          time() - max by (cluster, project, job_id, name)
          (distroml_job_checkpoint_timestamp_seconds or distroml_job_files_timestamp_seconds)
