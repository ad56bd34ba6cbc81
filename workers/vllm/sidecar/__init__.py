"""Starts a rank's sidecar and keeps the rank attached to it."""
