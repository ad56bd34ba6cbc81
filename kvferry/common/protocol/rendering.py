"""The routes on which an API server with kvferry's plug-in tells a router what a request's KV is cached under. Pure."""

from __future__ import annotations

RENDER_PATH = "/v1/kvferry/render"
"""The route that templates and tokenizes requests as the API at ``?path=`` would, without running them.

The body is a JSON array of at most ``MAX_REQUESTS`` requests. The response is a MessagePack array with the prompt of each as
little-endian 32-bit token IDs, which are empty for a request that the engine refuses.
"""
MAX_REQUESTS = 2

ADAPTER_PATH = "/v1/kvferry/adapter"
"""Returns, as text, the digest that enters the store keys of the LoRA adapter ``?name=``. The status is 404 if it is unknown."""
