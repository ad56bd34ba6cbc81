"""Operator views of the cluster: ``/ready``, ``/admin`` and per-node metrics.

Read ``service`` first. It implements AdminService, which ``transports`` serves over gRPC and HTTP, and which the dashboard in
``ui`` calls. ``control`` has the methods that need only sidecars.
"""
