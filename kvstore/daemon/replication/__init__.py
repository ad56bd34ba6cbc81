"""Exchanging cached blocks with peers: remote reads, replicas and migration."""
