"""The sidecar's Prometheus metrics and HTTP probes. Read ``exporter.py`` first."""
