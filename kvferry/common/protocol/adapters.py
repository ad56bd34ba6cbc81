"""How an instance tells a new router which LoRA adapters earlier routers have loaded and unloaded there."""

from __future__ import annotations

from msgspec import Struct

LOAD_PATH = "/load_lora_adapter"
UNLOAD_PATH = "/unload_lora_adapter"
"""SGLang's routes. vLLM has them under ``/v1``."""

VERSION_HEADER = "x-kvferry-adapter-version"
"""Marks a call to one of those routes as a router's. Its value is the time of the operator's call, in Unix microseconds."""

RECEIPTS_QUERY = "kvferry_receipts"
"""With this query string, ``/v1/models`` returns a JSON object that has the latest :class:`Receipt` for each adapter's name."""

MAX_ADAPTERS = 16_384
MAX_BODY_BYTES = 16 << 10


class Receipt(Struct):
    """A router's call that the engine has accepted."""

    version: int
    is_loaded: bool
    body: bytes
