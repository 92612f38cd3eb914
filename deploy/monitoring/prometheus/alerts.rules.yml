# critical: wake somebody. warning: it can wait for the morning. Alerts with the label `project` are for that team.
groups:
  - name: distroml.cluster
    rules:
      - alert: DistroMLUnreachable
        expr: max by (cluster) (up{job="distroml"}) == 0 or absent(up{job="distroml"})
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Prometheus can scrape no node, so no other alert can fire.
          description: >-
            Read the error on Prometheus's Targets page. 401: replace its token. x509: renew the certificate or correct
            ca_file. 421: add the name to --allowed-hosts. No connection: start the nodes; jobs resume by themselves.

      - alert: DistroMLScrapeFailing
        expr: up{job="distroml"} == 0 and on (cluster) up{job="distroml"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Prometheus cannot scrape {{ $labels.instance }}.
          description: >-
            If `distroml nodes` shows it as ALIVE, read the error on Prometheus's Targets page. Otherwise start it, and
            stop no other voter until it is back.

      - alert: DistroMLTokenTooNarrow
        expr: count by (cluster) (distroml_node_info unless on (cluster, instance) distroml_cluster_level)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Prometheus sees only some projects, so alerts about lost files cannot fire.
          description: Give it a token from `distroml token create monitoring --role read --all-projects`.

      - alert: DistroMLNoLeader
        expr: max by (cluster) (distroml_raft_has_leader) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Cluster {{ $labels.cluster }} has no leader. No job starts, recovers or commits a checkpoint.
          description: >-
            Start the voters that are down, or repair the network, until a majority is connected. /health of each node
            says what it waits for. Do not delete data directories or change --peers.

      - alert: DistroMLLeaderFlapping
        expr: max by (cluster) (changes(distroml_raft_term[15m])) > 5
        labels: {severity: warning}
        annotations:
          summary: Cluster {{ $labels.cluster }} keeps electing leaders.
          description: >-
            Training continues. Look for a voter with a slow disk, packet loss or no CPU time left.
            `distroml drain NODE` takes the workers off it.

      - alert: DistroMLStateDiffers
        expr: max by (cluster) (distroml_state_differs) > 0
        labels: {severity: critical}
        annotations:
          summary: Nodes of cluster {{ $labels.cluster }} have different replicated states.
          description: >-
            Halt any upgrade. The logs name the node that differs. Keep a copy of its data directory, then follow
            "A node that has diverged" in docs/cluster/backup.md.

      - alert: DistroMLSnapshotsFailing
        expr: increase(distroml_raft_loop_total{event="snapshots_failed"}[15m]) > 0
        labels: {severity: critical}
        annotations:
          summary: The log of {{ $labels.instance }} keeps growing because its snapshots fail.
          description: >-
            Read raft_snapshot_error in its /health. If the disk is full, free space outside the data directory or
            enlarge the disk. The node retries by itself.

      - alert: DistroMLVersionsDiffer
        expr: count by (cluster) (count by (cluster, version) (distroml_node_info)) > 1
        for: 2h
        labels: {severity: warning}
        annotations:
          summary: Nodes of cluster {{ $labels.cluster }} have run different versions for two hours.
          description: Upgrade the nodes that `distroml upgrade` shows as older, then run `distroml upgrade finish`.

      - alert: DistroMLCertificateExpiring
        expr: distroml_http_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: The API certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}.
          description: >-
            Renew it; see "TLS on the API" in docs/cluster/security.md. If you have, the node's log says why it refused the
            new one.

      - alert: DistroMLLinkCertificateExpiring
        expr: >-
          min by (cluster, instance) (
            distroml_links_certificate_expiry_timestamp_seconds < distroml_links_ca_certificate_expiry_timestamp_seconds
            or distroml_links_ca_certificate_expiry_timestamp_seconds
            or distroml_links_certificate_expiry_timestamp_seconds
          ) - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: The certificate or CA of the links of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}.
          description: >-
            After that no node can connect with it anew. `distroml doctor` says which one it is; see "Renewing
            certificates and keys" in docs/cluster/security.md.

      - alert: DistroMLCredentialsRefused
        expr: max by (cluster, instance) (distroml_credentials_refused) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The files of a certificate or key of {{ $labels.instance }} cannot be used.
          description: It goes on with the previous one, but might not start again. `distroml doctor` says what is wrong.

  - name: distroml.nodes
    rules:
      - alert: DistroMLNodeBroken
        expr: max by (cluster, node) (distroml_node_broken) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Node {{ $labels.node }} cannot write to a disk, and gets no ranks.
          description: >-
            Its running jobs cannot save there. `distroml doctor` says why. If a job has filled the disk, cancel and
            remove it; see docs/cluster/operate.md.

      - alert: DistroMLDiskNearlyFull
        expr: >-
          min by (cluster, node) (distroml_node_disk_free_bytes / distroml_node_disk_size_bytes) < 0.1
          or min by (cluster, node) (distroml_node_disk_free_inodes / distroml_node_disk_inodes) < 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A disk of node {{ $labels.node }} has {{ $value | humanizePercentage }} of its bytes or inodes left.
          description: >-
            `distroml doctor` says which. Remove old jobs with `distroml purge`, or enlarge the disk; see
            docs/cluster/operate.md.

      - alert: DistroMLNodeSetAside
        expr: max by (cluster, node) (distroml_node_set_aside) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.node }} is excluded for some jobs, since different jobs failed there and not elsewhere, or it gave wrong results.
          description: >-
            `distroml nodes` says for whom. Other jobs still use it, so check the host, and drain it if it is at fault.

      # It outlasts the job, unlike DistroMLJobAnomaly.
      - alert: DistroMLNodeGaveWrongBits
        expr: max by (cluster, node) (distroml_node_marks{kind!="slow_host"}) > 0
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.node }} has damaged a weight or miscalculated within the last day.
          description: >-
            `distroml node show {{ $labels.node }}` has the incidents. Check its memory and GPUs. If it happens again,
            the node is excluded for the job that finds it.

      - alert: DistroMLGpuQuarantined
        expr: |
          max by (cluster, node, gpu) (distroml_gpu_state{state="QUARANTINED"})
          unless on (cluster, node, gpu) (distroml_gpu_drained == 1)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: GPU {{ $labels.gpu }} of node {{ $labels.node }} is quarantined.
          description: >-
            `distroml gpus` says why. Reset or replace it, then run `distroml undrain {{ $labels.node }} --gpu {{ $labels.gpu }}`.
            To drain it ends this alert meanwhile.

      - alert: DistroMLGpuDriverFailing
        expr: max by (cluster, node) (distroml_node_gpu_query_failing) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: nvidia-smi fails or hangs on node {{ $labels.node }}.
          description: >-
            `distroml gpus` shows its error. Run `distroml drain {{ $labels.node }}`, and reboot the host; see
            docs/cluster/operate.md.

      - alert: DistroMLNodeLost
        expr: node:distroml_node_status:max{status="LOST"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.node }} has disappeared without a shutdown.
          description: >-
            Its ranks move elsewhere if slots are free. Check the host and start the node with its data directory. If
            it is a voter, stop no other until then. If it is a learner that is gone for good, silence this alert.

      - alert: DistroMLNodeMemoryHigh
        expr: node:distroml_memory_usage:ratio > 0.95
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Node {{ $labels.node }} uses {{ $value | humanizePercentage }} of its memory.
          description: >-
            The kernel may soon kill a worker. Find the largest process on the host. `distroml pause JOB` saves a job
            and frees its memory; resources.memory_bytes limits it next time.

      # Counts occasions, because one reboot fails all jobs of a node at once.
      - alert: DistroMLNodeFailingJobs
        expr: max by (cluster, node) (changes(distroml_node_failures_total[1h])) > 3
        labels: {severity: warning}
        annotations:
          summary: Jobs keep failing on node {{ $labels.node }}.
          description: >-
            Read `distroml incidents JOB`. If different jobs fail there, run `distroml drain {{ $labels.node }}` and
            check dmesg, its GPUs and its disk. If it is always the same job, tell its owner.

  - name: distroml.storage
    rules:
      - alert: DistroMLFilesLost
        expr: max by (cluster) (distroml_checkpoint_files_lost + distroml_trees_lost) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Some checkpoints, code or files of scripts are on no running node.
          description: >-
            Start the nodes that are down, with their disks, and wipe none. Do not restart running jobs: they still
            have their state in memory, and `distroml checkpoint now JOB` saves that of an adapter again.

      - alert: DistroMLCopiesMissing
        expr: max by (cluster) (distroml_checkpoint_copies_missing + distroml_tree_copies_missing) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Checkpoints, code or files of scripts lack {{ $value }} copies.
          description: >-
            There are too few nodes, or their disks are full; the leader's log says which. Add a node or free space,
            and take no node out until then.

      - alert: DistroMLStorageQuotaNearlyFull
        expr: project:distroml_quota_usage:ratio{resource="stored_bytes"} > 0.9
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Project {{ $labels.project }} uses {{ $value | humanizePercentage }} of its storage quota.
          description: Remove old jobs with `distroml rm JOB`, or raise the quota with `distroml project set {{ $labels.project }}`.

  - name: distroml.jobs
    rules:
      - alert: DistroMLJobNotRecovering
        expr: max without (part) (job_id:distroml_current_part_seconds:max{part=~"waiting|recovering"})
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: Job {{ $labels.name }} has waited for 15 minutes to recover or to store its result.
          description: >-
            `distroml job {{ $labels.job_id }}` says what it waits for. Slots: bring nodes back, or pause a less
            important job. Checkpoint files: start the nodes that have them. A store: bring it back.

      # A script that reports no steps stays at 0.
      - alert: DistroMLJobStalled
        expr: >-
          job_id:distroml_current_part_seconds:max{part="training"} > 1800
          and on (cluster, job_id) changes(job_id:distroml_job_step:max[30m]) == 0
          and on (cluster, job_id) job_id:distroml_job_step:max offset 30m > 0
        labels: {severity: warning}
        annotations:
          summary: Job {{ $labels.name }} has completed no step in 30 minutes.
          description: >-
            Read `distroml logs {{ $labels.job_id }}`: a long evaluation is harmless. If it is stuck, kill one of the
            processes that `distroml job {{ $labels.job_id }}` lists, and the job recovers as from any failure.

      - alert: DistroMLJobNotSaving
        expr: >-
          job_id:distroml_current_part_seconds:max{part="training"} > 7200
          unless on (cluster, job_id) job_id:distroml_save_age_seconds:min < 7200
        labels: {severity: warning}
        annotations:
          summary: Job {{ $labels.name }} has trained for two hours without saving.
          description: >-
            Run `distroml checkpoint now {{ $labels.job_id }}`. If that fails, the error names the disk or store to
            repair. A script has to save by itself, in its working directory; tell its owner.

      # By its time, not by a counter: a series that begins at 1 shows no increase.
      - alert: DistroMLJobAnomaly
        expr: time() - max by (cluster, project, job_id, name, kind, reason) (distroml_job_anomaly_timestamp_seconds) < 3600
        labels: {severity: warning}
        annotations:
          summary: "A health check of job {{ $labels.name }} has found {{ $labels.kind }}: {{ $labels.reason }}"
          description: >-
            The job goes on. `distroml incidents {{ $labels.job_id }}` lists all findings, and docs/training/checkpoints.md
            explains them. If it names a host, check that host's memory, GPUs and load.

      - alert: DistroMLJobOnFaultyHost
        expr: max by (cluster, project, job_id, name) (distroml_job_audits_all) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Job {{ $labels.name }} computes each step twice, since it cannot run without a host that miscalculates.
          description: >-
            `distroml incidents {{ $labels.job_id }}` names the host. Add a node or free slots, or repair it.

      - alert: DistroMLGoodputLow
        expr: >-
          project:distroml_goodput:ratio1h < 0.8
          and sum without (cause) (project:distroml_lost_seconds:increase1h) > 600
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Failures leave project {{ $labels.project }} a goodput of {{ $value | humanizePercentage }}.
          description: >-
            Find the job and the cause on the dashboard, and read `distroml incidents JOB`. Drain a node that keeps
            failing. If many steps are lost, the job should save more often.

      - alert: DistroMLQueueSlow
        expr: max by (cluster, project) (distroml_oldest_queued_seconds) > 6 * 3600
        labels: {severity: warning}
        annotations:
          summary: A job of project {{ $labels.project }} has been queued for {{ $value | humanizeDuration }}.
          description: >-
            `distroml job JOB` says whether it lacks slots or quota. Add nodes, undo a forgotten drain, raise the
            quota, or cancel a job that can never fit.

  # Only the leader has these metrics; max() keeps an alert pending when another node takes over.
  - name: distroml.pools
    rules:
      - alert: DistroMLPoolFailing
        expr: max by (cluster, pool) (distroml_pool_failing) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Pool {{ $labels.pool }} cannot create or terminate hosts.
          description: >-
            `distroml pool show {{ $labels.pool }}` says why. Check the provider's credentials and capacity, and the
            hosts' image. Meanwhile jobs may wait, and idle hosts cost money.

      - alert: DistroMLPoolKeepsHosts
        expr: max by (cluster, pool) (distroml_pool_hosts_kept) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: Pool {{ $labels.pool }} keeps hosts that may have the only copy of files.
          description: >-
            `distroml pool show {{ $labels.pool }}` names them, and says how to save the files or give them up. They
            count against the pool's maximum.

      - alert: DistroMLPoolUnknownHosts
        expr: max by (cluster, pool) (distroml_pool_hosts_unknown) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The provider of pool {{ $labels.pool }} lists hosts that nothing will terminate.
          description: >-
            `distroml pool show {{ $labels.pool }}` names them. Terminate them at the provider, unless another cluster
            with this id uses them.

      - alert: DistroMLPoolSuspended
        expr: max by (cluster, pool) (distroml_pool_suspended) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: Pool {{ $labels.pool }} neither grows nor shrinks, since a restore is not confirmed.
          description: >-
            If the original cluster is gone, run `distroml restore confirm`. If this is a drill, stop its nodes when
            you are done.

  # Only nodes with --database-url have these metrics.
  - name: distroml.archive
    rules:
      - alert: DistroMLArchiveBehind
        expr: max by (cluster) (distroml_archive_lag_seconds) > 900
        labels: {severity: warning}
        annotations:
          summary: PostgreSQL is {{ $value | humanizeDuration }} behind cluster {{ $labels.cluster }}.
          description: >-
            Training continues. The voters' logs have the database's error. Repair that, and they catch up by
            themselves. Remove no jobs until then.

      - alert: DistroMLArchiveDropping
        expr: max by (cluster, kind) (increase(distroml_archive_dropped_total[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: A voter dropped {{ $labels.kind }} before they reached PostgreSQL.
          description: >-
            Bring the database back, check the free disk space of the voters, and tell those who use the tables that
            rows may be missing. See deploy/postgres/README.md.
