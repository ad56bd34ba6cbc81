"""The disk and object tiers, and restoring blocks on a cache miss."""
