"""Keeps a client attached to its sidecar."""
