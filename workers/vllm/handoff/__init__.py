"""Hands KV from a prefill instance to a decode instance."""
