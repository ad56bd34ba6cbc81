"""Runs a transformers model on the paged KV cache."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from kvferry.common.protocol.generation import Token
from kvferry.errors import KvferryError
from kvferry.keys import Fingerprint
from kvferry.workers.client import KVSpec
from kvferry.workers.reference.kv_cache import KvCache
from kvferry.workers.reference.loader import LoadedModel
from kvferry.workers.reference.paged_attention import PagedStep, Rows, check_supported
from kvferry.workers.reference.sampler import sample
from kvferry.workers.reference.scheduler import PAGE_TOKENS, Chunk


class TorchModel:
    """Implements :class:`~.model.Model`. Raises ModelFilesError if paged attention does not support the model."""

    def __init__(self, loaded: LoadedModel, fingerprint: Fingerprint) -> None:
        check_supported(loaded)
        self._model = loaded.model
        self.name = loaded.name
        self.context = loaded.context
        self.vocab_size = loaded.vocab_size
        self.eos_token_ids = loaded.eos_token_ids
        self.spec = KVSpec(
            fingerprint,
            layers=loaded.layers,
            heads=loaded.kv_heads,
            head_dim=loaded.head_dim,
            dtype=loaded.model.dtype,
            block_tokens=PAGE_TOKENS,
        )

    @torch.inference_mode()
    def forward(
        self, kv: NDArray[Any], chunks: Sequence[Chunk], after_layer: Callable[[], None]
    ) -> list[Token | KvferryError | None]:
        cache = KvCache(torch.from_numpy(kv.view(np.uint8)).view(self._model.dtype))
        logits = iter(self._compute_logits(cache, chunks, after_layer))
        outputs: list[Token | KvferryError | None] = []
        for chunk in chunks:
            position = chunk.first + len(chunk.token_ids)
            try:
                outputs.append(sample(next(logits), chunk.sampling, position) if chunk.sampling else None)
            except KvferryError as error:
                outputs.append(error)
        return outputs

    def _compute_logits(self, cache: KvCache, chunks: Sequence[Chunk], after_layer: Callable[[], None]) -> torch.Tensor:
        """Run the model, and return the logits ``[chunks, vocab]`` of the chunks that want a token."""
        ids: list[int] = []
        positions = []
        slots = []
        rows = []
        sampled = []
        for chunk in chunks:
            num_tokens = len(chunk.token_ids)
            stop = chunk.first + num_tokens
            rows.append(Rows(len(ids), len(ids) + num_tokens, torch.tensor(chunk.blocks), stop))
            positions.append(torch.arange(chunk.first, stop))
            slots.append(cache.slots(chunk.blocks, chunk.first, num_tokens))
            ids += chunk.token_ids
            if chunk.sampling:
                sampled.append(len(ids) - 1)
        step = PagedStep(cache, torch.cat(slots), tuple(rows), after_layer)
        return step.forward(self._model, torch.tensor(ids), torch.cat(positions), torch.tensor(sampled, dtype=torch.int64))
