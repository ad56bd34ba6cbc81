"""Finds or starts a scheduler's sidecar."""
