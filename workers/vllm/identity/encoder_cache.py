"""Keeps the media embeddings of earlier weights away from new requests.

vLLM caches the encoder's output by a media item's ID, and an update other than ``reload_weights`` leaves that cache alone unless
the trainer resets it. The scheduler learns of such an update only after a step, when kept requests may be using their entries. A
new request for such an item therefore gets another ID for it, under which vLLM encodes it again. Hand-offs and store keys use the
original ID.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from kvferry.workers.vllm.compat.media import holds_encoded, list_encoded
from kvferry.workers.vllm.compat.requests import rehash_blocks
from kvferry.workers.vllm.compat.types import Request
from kvferry.workers.vllm.identity.inputs import RENAMED_PREFIX


class StaleEmbeddings:
    """The entries that the encoder cache of vLLM's ``scheduler`` had at the latest change of weights."""

    def __init__(self, scheduler: Any) -> None:
        self._scheduler = scheduler
        self._stale: frozenset[str] = frozenset()

    def note_change(self) -> None:
        self._stale = list_encoded(self._scheduler)

    def avoid(self, request: Request) -> bool:
        """Rename a request's media items that have stale embeddings. Return False if it is too late for that."""
        if not self._stale or not any(feature.identifier in self._stale for feature in request.mm_features or ()):
            return True
        # The workers or the cache already know the items of such a request by their present IDs.
        if request.num_preemptions or request.num_computed_tokens or holds_encoded(self._scheduler, request):
            return False
        request.mm_features = [self._rename(feature) for feature in request.mm_features]
        rehash_blocks(request)
        return True

    def _rename(self, feature: Any) -> Any:
        identifier = feature.identifier
        while identifier in self._stale:
            identifier = RENAMED_PREFIX + identifier
        return replace(feature, identifier=identifier)
