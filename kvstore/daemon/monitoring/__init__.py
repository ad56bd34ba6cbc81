"""The sidecar's Prometheus metrics and HTTP probes.

The *fabric* is the network as the host sees it: RDMA ports, interfaces and TCP connections. Read ``exporter.py`` first.
"""
