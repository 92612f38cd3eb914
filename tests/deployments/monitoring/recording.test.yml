rule_files: [../../../deploy/monitoring/prometheus/recording.rules.yml]

tests:
  - name: goodput of a job leaves out the queue, and needs no failure
    interval: 1m
    input_series:
      - {series: 'distroml_job_seconds_total{job_id="failed", part="queued"}', values: 5000}
      - {series: 'distroml_job_seconds_total{job_id="failed", part="starting"}', values: 10}
      - {series: 'distroml_job_seconds_total{job_id="failed", part="training"}', values: 80}
      - {series: 'distroml_job_seconds_total{job_id="failed", part="waiting"}', values: 10}
      - {series: 'distroml_job_lost_seconds_total{job_id="failed", cause="exit"}', values: 15}
      - {series: 'distroml_job_lost_seconds_total{job_id="failed", cause="hang"}', values: 25}
      - {series: 'distroml_job_seconds_total{job_id="sound", part="starting"}', values: 25}
      - {series: 'distroml_job_seconds_total{job_id="sound", part="training"}', values: 75}
      - {series: 'distroml_job_seconds_total{job_id="queued", part="training"}', values: 0}
    promql_expr_test:
      - expr: job_id:distroml_goodput:ratio
        exp_samples:
          - {labels: 'job_id:distroml_goodput:ratio{job_id="failed"}', value: 0.5}
          - {labels: 'job_id:distroml_goodput:ratio{job_id="sound"}', value: 0.75}

  - name: time counts once, however many nodes report it and whichever was down
    interval: 1m
    input_series:
      - {series: 'distroml_project_seconds_total{instance="a", part="training"}', values: 0+60x30 stale _x9 2460+60x29}
      - {series: 'distroml_project_seconds_total{instance="b", part="training"}', values: 5+60x50 stale}
      - {series: 'distroml_project_lost_seconds_total{instance="a", cause="exit"}', values: 0+15x70}
      - {series: 'distroml_project_lost_seconds_total{instance="b", cause="exit"}', values: 0+15x50 stale}
    promql_expr_test:
      - expr: round(project:distroml_seconds:increase1h)
        eval_time: 70m
        exp_samples: [{labels: '{part="training"}', value: 3600}]
      - expr: round(100 * project:distroml_goodput:ratio1h)
        eval_time: 70m
        exp_samples: [{labels: '{}', value: 75}]
