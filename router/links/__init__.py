"""Link monitoring: the latency and bandwidth matrix, anomaly detection, and steering. See docs/operate/links.md."""
