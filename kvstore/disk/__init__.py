"""Disk tier: the file format, slot index and write queue for KV blocks cached on a local disk."""
