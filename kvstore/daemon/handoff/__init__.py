"""Sending and receiving KV under grants."""
