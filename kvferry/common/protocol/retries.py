"""What a router and an SGLang instance tell each other about retrying a request. Pure."""

RETRY_HEADER = "x-kvferry-retry"
"""Marks a request as a retry.

An engine with ``Feature.PROOF`` then accepts a request ID that is in use, and an abort by that ID ends both attempts.
"""

RUNNING_TIMEOUT = "Request running timeout reached."
"""SGLang's message for SGLANG_REQ_RUNNING_TIMEOUT. Its status is 503, but another attempt would restart the clock."""

WAITING_TIMEOUT = "Request waiting timeout reached."
"""SGLang's message for SGLANG_REQ_WAITING_TIMEOUT, with which an instance sheds load."""
