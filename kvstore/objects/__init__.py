"""Object tier: the storage format, upload queue and client for KV blocks that all nodes share through an object store."""
