"""The sidecar's Prometheus metrics and HTTP probes."""
