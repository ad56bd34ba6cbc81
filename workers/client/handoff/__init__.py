"""Hands KV from one paged cache to another."""
