"""The sidecar's gRPC handlers."""
