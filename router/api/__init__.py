"""The client-facing HTTP API, shared by all backends."""
