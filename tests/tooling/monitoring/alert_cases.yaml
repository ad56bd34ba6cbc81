# Input for `promtool test rules`. In each test, the job `bad` must fire exactly one alert and the job `good` none.
rule_files: [../../../docker/monitoring/alerts.yaml]
tests:
  - name: KvferryTargetDown
    interval: 1m
    input_series:
      - {series: 'up{job="bad"}', values: "1 0x40"}
      - {series: 'kvferry_sidecar_build_info{job="bad", version="1"}', values: "1 stale"}
      - {series: 'up{job="good"}', values: "1x40"}
      - {series: 'kvferry_sidecar_build_info{job="good", version="1"}', values: "1x40"}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples: [{labels: '{alertname="KvferryTargetDown", job="bad"}', value: 1}]

  - name: KvferryNoDecodeInstance
    interval: 1m
    input_series:
      - {series: 'kvferry_requests_running{job="bad"}', values: "0x40"}
      - {series: 'kvferry_nodes{job="bad", role="prefill", state="ready"}', values: "1x40"}
      - {series: 'kvferry_nodes{job="bad", role="decode", state="ready"}', values: "1 stale"}
      - {series: 'kvferry_requests_running{job="good"}', values: "0x40"}
      - {series: 'kvferry_nodes{job="good", role="prefill", state="ready"}', values: "1x40"}
      - {series: 'kvferry_nodes{job="good", role="decode", state="ready"}', values: "1x40"}
      - {series: 'kvferry_requests_running{job="idle"}', values: "0x40"}
      - {series: 'kvferry_model_scaled_to_zero{job="idle", model="small"}', values: "1x40"}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples: [{labels: '{alertname="KvferryNoDecodeInstance", job="bad"}', value: 1}]

  - name: KvferryDirectoryUnreachable
    interval: 1m
    input_series:
      - {series: 'kvferry_directory_up{job="bad"}', values: "1x25 0x15"}
      - {series: 'kvferry_directory_up{job="good"}', values: "1x32 0 1x6"}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples: [{labels: '{alertname="KvferryDirectoryUnreachable", job="bad"}', value: 1}]

  - name: KvferryRequestErrors
    interval: 1m
    input_series:
      - {series: 'kvferry_requests_total{job="bad", outcome="ok"}', values: "0+60x40"}
      - {series: 'kvferry_requests_total{job="bad", outcome="invalid_request"}', values: "0+60x40"}
      - {series: 'kvferry_requests_total{job="bad", outcome="no_workers"}', values: "0+12x40"}
      - {series: 'kvferry_requests_total{job="good", outcome="ok"}', values: "0+60x40"}
      - {series: 'kvferry_requests_total{job="good", outcome="invalid_request"}', values: "0+60x40"}
      - {series: 'kvferry_requests_total{job="good", outcome="no_workers"}', values: "0+1x40"}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples: [{labels: '{alertname="KvferryRequestErrors", job="bad"}', value: 1}]

  - name: KvferryModelErrors
    interval: 1m
    input_series:
      - {series: 'kvferry_model_requests_total{job="bad", model="large", status="200"}', values: "0+6000x40"}
      - {series: 'kvferry_model_requests_total{job="bad", model="small", status="200"}', values: "0+50x40"}
      - {series: 'kvferry_model_requests_total{job="bad", model="small", status="429"}', values: "0+2x40"}
      - {series: 'kvferry_model_requests_total{job="bad", model="small", status="503"}', values: "0+2x40"}
      - {series: 'kvferry_model_requests_total{job="good", model="small", status="400"}', values: "0+60x40"}
      - {series: 'kvferry_model_requests_total{job="good", model="small", status="499"}', values: "0+60x40"}
    promql_expr_test:
      - expr: count by (alertname, job, model) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples: [{labels: '{alertname="KvferryModelErrors", job="bad", model="small"}', value: 1}]

  - name: KvferryModelUnavailable
    interval: 1m
    input_series:
      - {series: 'kvferry_model_instances{job="bad", model="large", role="decode"}', values: "4x40"}
      - {series: 'kvferry_model_instances{job="bad", model="small", role="decode"}', values: "1 0x40"}
      - {series: 'kvferry_model_instances{job="bad", model="small", role="prefill"}', values: "1 0x40"}
      - {series: 'kvferry_model_instances{job="good", model="small", role="decode", instance="a"}', values: "0x40"}
      - {series: 'kvferry_model_instances{job="good", model="small", role="decode", instance="b"}', values: "1x40"}
      - {series: 'kvferry_model_instances{job="idle", model="small", role="decode"}', values: "1 0x40"}
      - {series: 'kvferry_model_scaled_to_zero{job="idle", model="small"}', values: "_ 1x40"}
    promql_expr_test:
      - expr: count by (alertname, job, model) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples: [{labels: '{alertname="KvferryModelUnavailable", job="bad", model="small"}', value: 1}]

  - name: KvferryModelWithoutPrefill
    interval: 1m
    input_series:
      - {series: 'kvferry_model_instances{job="bad", model="small", role="decode"}', values: "1x40"}
      - {series: 'kvferry_model_instances{job="bad", model="small", role="prefill"}', values: "1 0x40"}
      - {series: 'kvferry_model_instances{job="good", model="small", role="decode"}', values: "1x40"}
      - {series: 'kvferry_model_instances{job="good", model="small", role="prefill"}', values: "1x40"}
    promql_expr_test:
      - expr: count by (alertname, job, model) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples: [{labels: '{alertname="KvferryModelWithoutPrefill", job="bad", model="small"}', value: 1}]

  - name: KvferryModelQueueing
    interval: 1m
    input_series:
      - {series: 'kvferry_queue_wait_seconds{job="bad", model="large"}', values: "0x40"}
      - {series: 'kvferry_queue_wait_seconds{job="bad", model="small"}', values: "40x40"}
      - {series: 'kvferry_queue_wait_seconds{job="good", model="small"}', values: "0x32 40x8"}
    promql_expr_test:
      - expr: count by (alertname, job, model) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples: [{labels: '{alertname="KvferryModelQueueing", job="bad", model="small"}', value: 1}]

  - name: KvferryWrongKv
    interval: 1m
    input_series:
      - {series: 'kvferry_audits_total{job="bad", outcome="wrong"}', values: "0x30 1x10"}
      - {series: 'kvferry_audits_total{job="good", outcome="right"}', values: "0+1x40"}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples: [{labels: '{alertname="KvferryWrongKv", job="bad"}', value: 1}]

  - name: KvferryChecksumMismatch
    interval: 1m
    input_series:
      - {series: 'kvferry_sidecar_receives_total{job="bad", outcome="checksum_mismatch"}', values: "0x30 1x10"}
      - {series: 'kvferry_sidecar_block_reads_total{job="reader", outcome="checksum_mismatch"}', values: "0x30 1x10"}
      - {series: 'kvferry_sidecar_receives_total{job="good", outcome="checksum_mismatch"}', values: "0 1x40"}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - {labels: '{alertname="KvferryChecksumMismatch", job="bad"}', value: 1}
          - {labels: '{alertname="KvferryChecksumMismatch", job="reader"}', value: 1}

  - name: KvferryHandoffsFailing
    interval: 1m
    input_series:
      - {series: 'kvferry_sidecar_transfers_total{job="bad", traffic="handoff", outcome="complete"}', values: "0+60x40"}
      - {series: 'kvferry_sidecar_transfers_total{job="bad", traffic="handoff", outcome="cancelled"}', values: "0+60x40"}
      - {series: 'kvferry_sidecar_transfers_total{job="bad", traffic="handoff", outcome="peer_unavailable"}', values: "0+12x40"}
      - {series: 'kvferry_sidecar_transfers_total{job="good", traffic="handoff", outcome="complete"}', values: "0+60x40"}
      - {series: 'kvferry_sidecar_transfers_total{job="good", traffic="handoff", outcome="cancelled"}', values: "0+60x40"}
      - {series: 'kvferry_sidecar_transfers_total{job="good", traffic="handoff", outcome="peer_unavailable"}', values: "0+1x40"}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples: [{labels: '{alertname="KvferryHandoffsFailing", job="bad"}', value: 1}]

  - name: KvferryPromptsRecomputed
    interval: 1m
    input_series:
      - {series: 'vllm:kvferry_lost_prompts_total{job="bad"}', values: "0+60x40"}
      - {series: 'vllm:kvferry_lost_prompts_total{job="good"}', values: "0x32 1x8"}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples: [{labels: '{alertname="KvferryPromptsRecomputed", job="bad"}', value: 1}]

  - name: KvferryPrefillBypassed
    interval: 1m
    input_series:
      - {series: 'kvferry_requests_total{job="bad", outcome="ok"}', values: "0+60x40"}
      - {series: 'kvferry_undivided_requests_total{job="bad", why="endpoint"}', values: "0+20x40"}
      - {series: 'kvferry_undivided_requests_total{job="bad", why="no_prefill_server"}', values: "0+20x40"}
      - {series: 'kvferry_requests_total{job="good", outcome="ok"}', values: "0+60x40"}
      - {series: 'kvferry_undivided_requests_total{job="good", why="endpoint"}', values: "0+20x40"}
      - {series: 'kvferry_undivided_requests_total{job="good", why="no_prefill_server"}', values: "0+1x40"}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples: [{labels: '{alertname="KvferryPrefillBypassed", job="bad"}', value: 1}]

  - name: KvferryFeatureOff
    interval: 1m
    input_series:
      - {series: 'kvferry_feature_off{job="bad", instance="r0", node="d0", feature="failover", expected="false"}', values: "1x40"}
      - {series: 'kvferry_feature_off{job="bad", instance="r1", node="d0", feature="failover", expected="false"}', values: "1x40"}
      - {series: 'kvferry_feature_off{job="good", node="earlier", feature="failover", expected="true"}', values: "1x40"}
      - {series: 'kvferry_feature_off{job="good", node="repaired", feature="failover", expected="false"}', values: "1x30 stale"}
      - {series: 'kvferry_feature_off{job="good", node="updating", feature="store", expected="false"}', values: "_x32 1x4"}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples: [{labels: '{alertname="KvferryFeatureOff", job="bad"}', value: 1}]

  - name: KvferrySlowPath
    interval: 1m
    input_series:
      - {series: 'kvferry_sidecar_path_fallbacks_total{job="bad", path="tcp"}', values: "0+60x40"}
      - {series: 'kvferry_sidecar_path_fallbacks_total{job="good", path="tcp"}', values: "0x32 1x8"}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples: [{labels: '{alertname="KvferrySlowPath", job="bad"}', value: 1}]

  - name: KvferryRdmaConnectionsFailing
    interval: 1m
    input_series:
      - {series: 'kvferry_sidecar_rails_broken_total{job="bad", port="mlx5_0:1"}', values: "0+1x40"}
      - {series: 'kvferry_sidecar_rails_broken_total{job="good", port="mlx5_0:1"}', values: "0x32 2x8"}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples: [{labels: '{alertname="KvferryRdmaConnectionsFailing", job="bad"}', value: 1}]

  - name: KvferryEngineDetached
    interval: 1m
    input_series:
      - {series: 'kvferry_sidecar_state{job="bad", state="starting"}', values: "1x40"}
      - {series: 'kvferry_sidecar_state{job="good", state="starting"}', values: "0x20 1x20"}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples: [{labels: '{alertname="KvferryEngineDetached", job="bad"}', value: 1}]

  - name: KvferryPoolExhausted
    interval: 1m
    input_series:
      - {series: 'kvferry_sidecar_pool_blocks{job="bad", pool="p", state="free"}', values: "4x40"}
      - {series: 'kvferry_sidecar_pool_capacity_blocks{job="bad", pool="p"}', values: "100x40"}
      - {series: 'kvferry_sidecar_pool_blocks{job="good", pool="p", state="free"}', values: "0x20 6x20"}
      - {series: 'kvferry_sidecar_pool_capacity_blocks{job="good", pool="p"}', values: "0x20 100x20"}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples: [{labels: '{alertname="KvferryPoolExhausted", job="bad"}', value: 1}]

  - name: KvferryBlocksQuarantined
    interval: 1m
    input_series:
      - {series: 'kvferry_sidecar_pool_blocks{job="bad", pool="p", state="quarantined"}', values: "4x40"}
      - {series: 'kvferry_sidecar_pool_blocks{job="good", pool="p", state="quarantined"}', values: "0x32 4x8"}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples: [{labels: '{alertname="KvferryBlocksQuarantined", job="bad"}', value: 1}]

  - name: KvferryLoadsHeld
    interval: 1m
    input_series:
      - {series: 'kvferry_sidecar_held_load_blocks{job="bad", pool="p"}', values: "4x40"}
      - {series: 'kvferry_sidecar_held_load_blocks{job="good", pool="p"}', values: "0x32 4x8"}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples: [{labels: '{alertname="KvferryLoadsHeld", job="bad"}', value: 1}]

  - name: KvferryTierCorruption
    interval: 1m
    input_series:
      - {series: 'kvferry_sidecar_tier_blocks_total{job="bad", tier="disk", event="damaged"}', values: "0x30 1x10"}
      - {series: 'kvferry_sidecar_tier_blocks_total{job="bad", tier="disk", event="written"}', values: "0+60x40"}
      - {series: 'kvferry_sidecar_tier_blocks_total{job="good", tier="disk", event="damaged"}', values: "0x40"}
      - {series: 'kvferry_sidecar_tier_blocks_total{job="good", tier="disk", event="written"}', values: "0+60x40"}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples: [{labels: '{alertname="KvferryTierCorruption", job="bad"}', value: 1}]

  - name: KvferryDiskTierFailed
    interval: 1m
    input_series:
      - {series: 'kvferry_sidecar_disk_failed{job="bad", pool="p"}', values: "0x10 1x30"}
      - {series: 'kvferry_sidecar_disk_failed{job="good", pool="p"}', values: "0x33 1 1 0x5"}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples: [{labels: '{alertname="KvferryDiskTierFailed", job="bad"}', value: 1}]

  - name: KvferryLinkDegraded
    interval: 1m
    input_series:
      - {series: 'kvferry_link_incident_bandwidth_ratio{job="bad", instance="r0", sender="p", cause="loss"}', values: "0.2x40"}
      - {series: 'kvferry_link_incident_bandwidth_ratio{job="bad", instance="r1", sender="p", cause="unknown"}', values: "0.3x40"}
      - {series: 'kvferry_link_incident_bandwidth_ratio{job="good", instance="r0", sender="p"}', values: "_x34 0.2 0.2 stale"}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples: [{labels: '{alertname="KvferryLinkDegraded", job="bad"}', value: 1}]

  - name: KvferryCertificateExpiring
    interval: 1m
    input_series:
      - {series: 'kvferry_sidecar_certificate_expiry_timestamp_seconds{job="bad"}', values: "7200x40"}
      - {series: 'kvferry_sidecar_certificate_expiry_timestamp_seconds{job="good"}', values: "86400x40"}
      - {series: 'kvferry_sidecar_certificate_lifetime_seconds{job="good"}', values: "172800x40"}
      - {series: 'kvferry_certificate_expiry_timestamp_seconds{job="bad", instance="yearly"}', values: "2592000x40"}
      - {series: 'kvferry_certificate_lifetime_seconds{job="bad", instance="yearly"}', values: "31536000x40"}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples: [{labels: '{alertname="KvferryCertificateExpiring", job="bad"}', value: 2}]

  - name: KvferryReloadFailing
    interval: 1m
    input_series:
      - {series: 'kvferry_reload_failed{job="bad", instance="r", file="api_keys"}', values: "0x10 1x30"}
      - {series: 'kvferry_sidecar_reload_failed{job="bad", instance="s", file="mtls"}', values: "0x10 1x30"}
      - {series: 'kvferry_reload_failed{job="good", file="https"}', values: "0x33 1 1 0x5"}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples: [{labels: '{alertname="KvferryReloadFailing", job="bad"}', value: 2}]

  - name: KvferryOpenFilesExhausted
    interval: 1m
    input_series:
      - {series: 'kvferry_rejected_requests_total{job="bad", why="open_files"}', values: "0x30 9x10"}
      - {series: 'kvferry_sidecar_refusals_total{job="bad", reason="open_files"}', values: "0x30 9x10"}
      - {series: 'kvferry_rejected_requests_total{job="good", why="full"}', values: "0x30 9x10"}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples: [{labels: '{alertname="KvferryOpenFilesExhausted", job="bad"}', value: 2}]
