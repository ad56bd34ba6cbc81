"""How a router tells an SGLang instance that it may still have an earlier attempt of a request. Pure."""

RETRY_HEADER = "x-kvferry-retry"
"""Marks a request as a retry.

An engine with ``Feature.PROOF`` then accepts a request ID that is in use, and an abort by that ID ends both attempts.
"""
