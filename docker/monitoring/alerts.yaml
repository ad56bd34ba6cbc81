# Prometheus alert rules for kvferry. They need the metrics of the routers, the sidecars and vLLM.
groups:
  - name: kvferry
    rules:
      - alert: KvferryTargetDown
        expr: |
          up == 0 and on (job, instance)
            (last_over_time(kvferry_sidecar_build_info[1d]) or last_over_time(kvferry_requests_running[1d]))
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "The router or sidecar {{ $labels.instance }} cannot be scraped."
          description: Check the process and its network policy.

      - alert: KvferryNoDecodeInstance
        expr: |
          kvferry_requests_running unless on (job, instance) kvferry_nodes{role=~"decode|both", state="ready"} > 0
            unless on (job, instance) kvferry_model_scaled_to_zero
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "The router {{ $labels.instance }} has no ready decode instance."
          description: The router's /ready gives the cause.

      - alert: KvferryDirectoryUnreachable
        expr: avg_over_time(kvferry_directory_up[5m]) < 0.5
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The router {{ $labels.instance }} cannot reach the directory."
          description: Known instances keep serving, but new ones, drains and stored prefixes go unnoticed. /ready gives the cause.

      - alert: KvferryRequestErrors
        expr: |
          sum by (namespace, job) (rate(kvferry_requests_total{
            outcome!~"ok|refused|cancelled|too_large|invalid_request|context_length_exceeded|unknown_model"}[5m]))
            / sum by (namespace, job) (rate(kvferry_requests_total[5m])) > 0.05
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value | humanizePercentage }} of requests fail."
          description: Group kvferry_requests_total by outcome, and check the router's /ready.

      - alert: KvferryModelErrors
        expr: |
          sum by (namespace, job, model) (rate(kvferry_model_requests_total{status=~"429|5.."}[5m]))
            / sum by (namespace, job, model) (rate(kvferry_model_requests_total[5m])) > 0.05
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests for {{ $labels.model }} get 429 or 5xx."
          description: The dashboard's Overview gives the cause, the limit and the tenants.

      - alert: KvferryModelUnavailable
        expr: |
          max by (namespace, job, model) (kvferry_model_instances{role="decode"}) == 0
            unless on (namespace, job, model) kvferry_model_scaled_to_zero
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "The model {{ $labels.model }} has no ready decode instance."
          description: Check its pods. If it is retired, send DELETE /v1/models/NAME to a router.

      - alert: KvferryModelWithoutPrefill
        expr: |
          max by (namespace, job, model) (kvferry_model_instances{role="prefill"}) == 0
            and max by (namespace, job, model) (kvferry_model_instances{role="decode"}) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The model {{ $labels.model }} has no ready prefill instance."
          description: vLLM prefills on its decode instances meanwhile, and SGLang cannot serve. The router's /ready gives the cause.

      - alert: KvferryModelQueueing
        expr: max by (namespace, job, model) (kvferry_queue_wait_seconds) > 10
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Requests for {{ $labels.model }} wait for {{ $value | humanizeDuration }} in the router's queue."
          description: Add instances of role both if the model has those, or else to the role with the higher kvferry_pool_pressure.

      - alert: KvferryWrongKv
        expr: increase(kvferry_audits_total{outcome="wrong"}[1h]) > 0
        labels:
          severity: critical
        annotations:
          summary: "An audit on {{ $labels.instance }} found that a request was served with wrong KV."
          description: The dashboard names the instance, rank, layer, block and source. Run kvferry verify.

      - alert: KvferryChecksumMismatch
        expr: |
          increase(kvferry_sidecar_receives_total{outcome="checksum_mismatch"}[15m]) > 0
          or increase(kvferry_sidecar_block_reads_total{outcome="checksum_mismatch"}[15m]) > 0
        labels:
          severity: critical
        annotations:
          summary: "KV sent to {{ $labels.instance }} was corrupted in transit."
          description: Check the memory and links of both hosts. On RDMA or shared memory, use --verify full until you find the cause.

      - alert: KvferryHandoffsFailing
        expr: |
          sum by (namespace, job, instance) (rate(kvferry_sidecar_transfers_total{traffic="handoff", outcome!~"complete|cancelled"}[5m]))
            / sum by (namespace, job, instance) (rate(kvferry_sidecar_transfers_total{traffic="handoff"}[5m])) > 0.05
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | humanizePercentage }} of the hand-offs from {{ $labels.instance }} fail."
          description: The sidecar logs the peer and the cause of each failure.

      - alert: KvferryPromptsRecomputed
        expr: rate(vllm:kvferry_lost_prompts_total[5m]) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The vLLM {{ $labels.instance }} keeps failing to load KV."
          description: Responses can still succeed, because vLLM recomputes the prompts. Its log gives the cause.

      - alert: KvferryPrefillBypassed
        expr: |
          sum by (namespace, job) (rate(kvferry_undivided_requests_total{why=~"no_prefill_server|not_kept"}[5m]))
            / sum by (namespace, job) (rate(kvferry_requests_total[5m])) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | humanizePercentage }} of requests fall back to prefill on a decode instance."
          description: Check the prefill instances and their sidecars in the router's /ready.

      - alert: KvferryFeatureOff
        expr: max by (namespace, job, node, feature) (kvferry_feature_off{expected="false"}) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The instance {{ $labels.node }} runs without the feature {{ $labels.feature }}."
          description: The router's /ready and the dashboard's Cluster view give the reason.

      - alert: KvferrySlowPath
        expr: rate(kvferry_sidecar_path_fallbacks_total[5m]) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} sends KV on a fallback or degraded path."
          description: The sidecar logs the cause as slowed_by. Test the link with kvferry doctor --peer.

      - alert: KvferryRdmaConnectionsFailing
        expr: increase(kvferry_sidecar_rails_broken_total[15m]) > 10
        labels:
          severity: warning
        annotations:
          summary: "RDMA connections of {{ $labels.instance }} keep failing on {{ $labels.port }}."
          description: Unless its peers are restarting, check the port and its switch.

      - alert: KvferryEngineDetached
        expr: kvferry_sidecar_state{state="starting"} == 1
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "No engine is attached to the sidecar {{ $labels.instance }}."
          description: Check that the engine is running and uses the sidecar's socket directory.

      - alert: KvferryPoolExhausted
        expr: kvferry_sidecar_pool_blocks{state="free"} / ignoring (state) kvferry_sidecar_pool_capacity_blocks < 0.05
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Only {{ $value | humanizePercentage }} of the block pool {{ $labels.pool }} is free or evictable."
          description: List the holders with kvferry blocks --held. Add instances or enlarge the block pool.

      - alert: KvferryBlocksQuarantined
        expr: kvferry_sidecar_pool_blocks{state="quarantined"} > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Blocks of {{ $labels.pool }} are stuck in quarantine."
          description: A peer stalled during a transfer. kvferry blocks --held names it.

      - alert: KvferryLoadsHeld
        expr: kvferry_sidecar_held_load_blocks > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Failed direct loads keep {{ $value }} blocks of the engine at {{ $labels.pool }} out of use."
          description: A peer stalled during a transfer. kvferry blocks --held names it. Resume or restart that peer.

      - alert: KvferryTierCorruption
        expr: increase(kvferry_sidecar_tier_blocks_total{event="damaged"}[15m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "The {{ $labels.tier }} tier of {{ $labels.pool }} returned corrupt blocks."
          description: The blocks were not used. Check the disk or the object store.

      - alert: KvferryDiskTierFailed
        expr: kvferry_sidecar_disk_failed == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The disk tier of {{ $labels.pool }} is full, has failed or is stalled."
          description: Requests succeed, with fewer cache hits. The dashboard's warning gives the cause.

      - alert: KvferryLinkDegraded
        expr: min by (namespace, job, scope, sender, receiver, path, port) (kvferry_link_incident_bandwidth_ratio)
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $labels.path }} links from {{ or $labels.sender "any sender" }} to {{ or $labels.receiver "any receiver" }}
            have {{ $value | humanizePercentage }} of their bandwidth.
          description: kvferry links shows the port, the cause and the evidence.

      - alert: KvferryCertificateExpiring
        expr: |
          (kvferry_certificate_expiry_timestamp_seconds or kvferry_sidecar_certificate_expiry_timestamp_seconds) - time()
            < (kvferry_certificate_lifetime_seconds or kvferry_sidecar_certificate_lifetime_seconds) / 10
          or (kvferry_certificate_expiry_timestamp_seconds or kvferry_sidecar_certificate_expiry_timestamp_seconds) - time()
            < 6 * 3600
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The cluster certificate of {{ $labels.instance }} has {{ $value | humanizeDuration }} left."
          description: Renew the certificate files.

      - alert: KvferryReloadFailing
        expr: (kvferry_reload_failed or kvferry_sidecar_reload_failed) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot reload its {{ $labels.file }} files."
          description: Removed keys still work, and a restart would fail. The log and the dashboard give the cause.

      - alert: KvferryOpenFilesExhausted
        expr: |
          increase(kvferry_rejected_requests_total{why="open_files"}[15m]) > 0
            or increase(kvferry_sidecar_refusals_total{reason="open_files"}[15m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} refuses work because of its open-file limit."
          description: Raise the hard limit (LimitNOFILE) of the service or the container runtime.
