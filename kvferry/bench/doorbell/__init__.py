"""The doorbell microbenchmark.

The *doorbell* is the shared-memory queue through which a worker tells its sidecar that pages are ready. Read ``latency.py``.
"""
