"""KV block storage: the shared-memory arena, block pool, cache tiers, cluster directory, and the daemon that serves them."""
