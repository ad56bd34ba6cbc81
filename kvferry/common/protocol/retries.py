"""What a router and an SGLang instance tell each other about retrying a request. Pure."""

RETRY_HEADER = "x-kvferry-retry"
"""Marks a request as a retry.

An engine with ``Feature.PROOF`` then accepts a request ID that is in use, and an abort by that ID ends both attempts.
"""

PAUSED = "Generation is paused, and the hand-off gave way to a flush, a release of memory or a weight update"
"""Why kvferry's plug-in ends a request on a paused SGLang instance. Routers run it again, and count no failure."""

RUNNING_TIMEOUT = "Request running timeout reached."
"""SGLang's message for SGLANG_REQ_RUNNING_TIMEOUT. Its status is 503, but another attempt would restart the clock."""

WAITING_TIMEOUT = "Request waiting timeout reached."
"""SGLang's message for SGLANG_REQ_WAITING_TIMEOUT, with which an instance sheds load."""

BAD_PREFIX = "External KV cache load failed: the cached prefix has NaNs, and a retry computes it again"
"""kvferry's message on an SGLang prefill instance. It starts like one of SGLang's, on which earlier routers retry too."""
