"""Reads vLLM's media processor and its cache of encoder outputs."""

from __future__ import annotations

import logging
from typing import Any

from kvferry.workers.vllm.compat.types import Request

log = logging.getLogger(__name__)


def load_processor(model_config: Any) -> object:
    """Return the Hugging Face processor that vLLM uses in this process, or None if the model has none. vLLM caches it."""
    try:
        from vllm.multimodal import MULTIMODAL_REGISTRY

        if not model_config.supports_multimodal_inputs:
            return None
        return MULTIMODAL_REGISTRY.get_processing_info(model_config).get_hf_processor()
    except Exception as error:  # noqa: BLE001 (a model that processes its media in vLLM's own code can raise any error)
        log.info("the media processor is identified by its files alone, because vLLM returns none: %r", error)
        return None


def list_encoded(scheduler: Any) -> frozenset[str]:
    """Return the IDs of the media items in vLLM's encoder cache. That of an encoder-decoder model shares none."""
    return frozenset(getattr(scheduler.encoder_cache_manager, "cached", ()))


def holds_encoded(scheduler: Any, request: Request) -> bool:
    """Return whether a request has a reference to an entry of vLLM's encoder cache."""
    return bool(scheduler.encoder_cache_manager.get_cached_input_ids(request))
