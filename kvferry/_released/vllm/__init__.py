"""``cache_log`` reports the prefix cache to routers of earlier releases, which poll for it."""
