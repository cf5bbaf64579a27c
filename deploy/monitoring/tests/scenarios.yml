# All rules together, during events that are part of normal operation.
rule_files: [../rules.yml]
evaluation_interval: 15s

tests:
  - name: no alert fires while a host reboots for eight minutes
    interval: 15s
    input_series:
      - {series: 'up{cluster="a", daemon="metad", host="n1"}', values: 1x50}
      - {series: 'blockd_cluster_health{cluster="a"}', values: 1x50}
      - {series: 'up{cluster="a", daemon="blockd", node="n2"}', values: 1 1 0x31 1x16}
      - {series: 'up{cluster="a", daemon="metad", host="n2"}', values: 1 1 0x31 1x16}
      - {series: 'blockd_node_up{cluster="a", node="n2"}', values: 1 1 0x31 1x16}
      - {series: 'blockd_metad_up{cluster="a", node="n2"}', values: 1 1 0x31 1x16}
      - {series: 'blockd_link_up{cluster="a", node="n1", peer="n2"}', values: 1 1 0x31 1x16}
      - {series: 'blockd_drive_up{cluster="a", node="n2", drive="d1"}', values: 1 1 0x31 1x16}
      - {series: 'blockd_node_maintenance{cluster="a", node="n2"}', values: 0x50}
      - {series: 'blockd_cluster_volumes_degraded{cluster="a"}', values: 0 0 5x39 0x8}
    promql_expr_test:
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 12m
        exp_samples: []

  - name: no alert fires while a host is down for 40 minutes of maintenance
    interval: 15s
    input_series:
      - {series: 'up{cluster="a", daemon="metad", host="n1"}', values: 1x178}
      - {series: 'blockd_cluster_health{cluster="a"}', values: 1x178}
      - {series: 'up{cluster="a", daemon="blockd", node="n2"}', values: 1 1 0x159 1x16}
      - {series: 'up{cluster="a", daemon="metad", host="n2"}', values: 1 1 0x159 1x16}
      - {series: 'blockd_node_up{cluster="a", node="n2"}', values: 1 1 0x159 1x16}
      - {series: 'blockd_metad_up{cluster="a", node="n2"}', values: 1 1 0x159 1x16}
      - {series: 'blockd_link_up{cluster="a", node="n1", peer="n2"}', values: 1 1 0x159 1x16}
      - {series: 'blockd_drive_up{cluster="a", node="n2", drive="d1"}', values: 1 1 0x159 1x16}
      - {series: 'blockd_node_maintenance{cluster="a", node="n2"}', values: 1x178}
      - {series: 'blockd_cluster_volumes_degraded{cluster="a"}', values: 0 0 5x167 0x8}
    promql_expr_test:
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 44m
        exp_samples: []

  - name: a change of the leader neither restarts nor duplicates an alert
    interval: 15s
    input_series:
      - {series: 'up{cluster="a", daemon="metad", host="n2"}', values: 1x62}
      - {series: 'blockd_cluster_health{cluster="a", instance="old", host="n1"}', values: 1x19 stale}
      - {series: 'blockd_cluster_health{cluster="a", instance="new", host="n2"}', values: _x22 1x40}
      - {series: 'blockd_node_up{cluster="a", node="n3", instance="old", host="n1"}', values: 0x19 stale}
      - {series: 'blockd_node_up{cluster="a", node="n3", instance="new", host="n2"}', values: _x22 0x40}
      - {series: 'blockd_cluster_stored_bytes{cluster="a", instance="old", host="n1"}', values: 95x19 stale}
      - {series: 'blockd_cluster_stored_bytes{cluster="a", instance="new", host="n2"}', values: _x22 95x40}
      - {series: 'blockd_cluster_usable_bytes{cluster="a", instance="old", host="n1"}', values: 100x19 stale}
      - {series: 'blockd_cluster_usable_bytes{cluster="a", instance="new", host="n2"}', values: _x22 100x40}
    promql_expr_test:
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="BlockdNodeDown"}', value: 1}
          - {labels: '{alertname="BlockdCapacityCritical"}', value: 1}
