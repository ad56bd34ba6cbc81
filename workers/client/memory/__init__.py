"""Views the caller's tensors and the sidecar's pools."""
