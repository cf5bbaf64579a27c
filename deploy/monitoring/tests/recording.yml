# The recording rules, with a busy volume that is open on two nodes and an idle one.
rule_files: [../rules.yml]
evaluation_interval: 1m

tests:
  - name: IOPS and throughput
    interval: 15s
    input_series:
      - {series: 'blockd_volume_requests_total{cluster="a", volume="db", kind="read", node="n1"}', values: 0+1500x20}
      - {series: 'blockd_volume_requests_total{cluster="a", volume="db", kind="read", node="n2"}', values: 0+300x20}
      - {series: 'blockd_volume_requests_total{cluster="a", volume="idle", kind="read"}', values: 7x20}
      - {series: 'blockd_volume_bytes_total{cluster="a", volume="db", kind="read", node="n1"}', values: 0+61440x20}
      - {series: 'blockd_volume_bytes_total{cluster="a", volume="db", kind="read", node="n2"}', values: 0+61440x20}
    promql_expr_test:
      - expr: blockd:volume_iops:rate1m
        eval_time: 5m
        exp_samples:
          - {labels: 'blockd:volume_iops:rate1m{cluster="a", volume="db", kind="read"}', value: 120}
          - {labels: 'blockd:volume_iops:rate1m{cluster="a", volume="idle", kind="read"}', value: 0}
      - expr: blockd:volume_throughput_bytes:rate1m
        eval_time: 5m
        exp_samples:
          - {labels: 'blockd:volume_throughput_bytes:rate1m{cluster="a", volume="db", kind="read"}', value: 8192}

  - name: latency
    interval: 15s
    input_series:
      - {series: 'blockd_volume_request_duration_seconds_sum{cluster="a", volume="db", kind="read"}', values: 0+375x20}
      - {series: 'blockd_volume_request_duration_seconds_count{cluster="a", volume="db", kind="read"}', values: 0+1500x20}
      - {series: 'blockd_volume_request_duration_seconds_sum{cluster="a", volume="idle", kind="read"}', values: 1x20}
      - {series: 'blockd_volume_request_duration_seconds_count{cluster="a", volume="idle", kind="read"}', values: 7x20}
      - {series: 'blockd_volume_request_duration_seconds_bucket{cluster="a", volume="db", kind="read", le="0.25"}', values: 0+1200x20}
      - {series: 'blockd_volume_request_duration_seconds_bucket{cluster="a", volume="db", kind="read", le="0.5"}', values: 0+1485x20}
      - {series: 'blockd_volume_request_duration_seconds_bucket{cluster="a", volume="db", kind="read", le="+Inf"}', values: 0+1500x20}
      - {series: 'blockd_volume_request_duration_seconds_bucket{cluster="a", volume="idle", kind="read", le="0.25"}', values: 7x20}
      - {series: 'blockd_volume_request_duration_seconds_bucket{cluster="a", volume="idle", kind="read", le="+Inf"}', values: 7x20}
    promql_expr_test:
      - expr: blockd:volume_latency_seconds:mean1m
        eval_time: 5m
        exp_samples:
          - {labels: 'blockd:volume_latency_seconds:mean1m{cluster="a", volume="db", kind="read"}', value: 0.25}
      - expr: round(blockd:volume_latency_seconds:p99_5m * 1000)
        eval_time: 5m
        exp_samples:
          - {labels: '{cluster="a", volume="db", kind="read"}', value: 500}
