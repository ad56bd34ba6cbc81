"""Operator views of the cluster: ``/ready``, ``/admin`` and per-node metrics."""
