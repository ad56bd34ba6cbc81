"""Paged attention, registered as a transformers attention function.

A step is one forward pass over a packed batch ``[1, rows]`` that concatenates tokens from several sequences. Each layer writes
the new K and V to the cache, reports that the layer is written, and computes attention separately for each sequence. transformers
builds no mask for custom attention functions, so this module applies the causal and sliding-window masks.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import torch
from torch.nn import functional
from transformers import AttentionInterface

from kvferry.errors import ModelFilesError

if TYPE_CHECKING:
    from kvferry.workers.reference.kv_cache import KvCache
    from kvferry.workers.reference.loader import LoadedModel

ATTENTION = "kvferry_paged"
"""The name under which importing this module registers paged attention with transformers."""

_STEP = "kvferry_step"  # Keyword argument that passes the PagedStep through the model to each attention layer.

# Keyword arguments from attention layers that are either implemented here or do not affect the result.
_KNOWN_OPTIONS = frozenset(
    {_STEP, "dropout", "scaling", "sliding_window", "position_ids", "cache_position", "use_cache", "output_router_logits"}
)


@dataclass(frozen=True, slots=True)
class Rows:
    """The rows [start, stop) of a packed batch, which hold the newest tokens of one sequence.

    Attributes:
        blocks: The sequence's block table, as int64 block IDs in token order.
        tokens: The sequence length including these rows.
    """

    start: int
    stop: int
    blocks: torch.Tensor
    tokens: int


@dataclass(slots=True)
class PagedStep:
    """The attention metadata for one forward pass.

    Attributes:
        slots: The cache slot for each row's K and V, int64 ``[rows]``.
        rows: The row range and block table of each sequence.
        written: Called whenever a layer's KV is in the cache.
    """

    cache: KvCache
    slots: torch.Tensor
    rows: tuple[Rows, ...]
    written: Callable[[], None]
    _masks: dict[tuple[int, int | None], torch.Tensor | None] = field(default_factory=dict)

    def forward(self, model: Any, input_ids: torch.Tensor, positions: torch.Tensor, sampled: torch.Tensor) -> torch.Tensor:
        """Run the model on the packed batch and return logits ``[len(sampled), vocab]``.

        ``input_ids`` and ``positions`` are int64 ``[rows]``. ``sampled`` lists the rows to compute logits for.
        """
        options = {_STEP: self, "use_cache": False, "logits_to_keep": sampled}
        output = model(input_ids=input_ids[None], position_ids=positions[None], **options)
        logits: torch.Tensor = output.logits[0]
        return logits

    def attend(
        self, layer: int, query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, scale: float | None, window: int | None
    ) -> torch.Tensor:
        """Write one layer's KV to the cache and return its attention output ``[rows, heads, head_dim]``.

        ``query`` is ``[heads, rows, head_dim]``. ``key`` and ``value`` are ``[kv_heads, rows, head_dim]``.
        """
        self.cache.write(layer, self.slots, key.transpose(0, 1), value.transpose(0, 1))
        self.written()
        output = torch.empty_like(query)
        for rows in self.rows:
            keys, values = self.cache.read(layer, rows.blocks, rows.tokens)
            output[:, rows.start : rows.stop] = functional.scaled_dot_product_attention(
                query[None, :, rows.start : rows.stop],
                keys.transpose(0, 1)[None],
                values.transpose(0, 1)[None],
                attn_mask=self._get_mask(rows, window),
                scale=scale,
                enable_gqa=query.shape[0] != key.shape[0],
            )[0]
        return output.transpose(0, 1)

    def _get_mask(self, rows: Rows, window: int | None) -> torch.Tensor | None:
        """Return a mask that is True where a query may attend to a token, or None if all may. Cached across layers."""
        at = (rows.start, window)
        if at not in self._masks:
            count = rows.stop - rows.start
            query_position = torch.arange(rows.tokens - count, rows.tokens)[:, None]
            token = torch.arange(rows.tokens)[None]
            mask = token <= query_position
            if window is not None:
                mask &= token > query_position - window
            self._masks[at] = None if bool(mask.all()) else mask
        return self._masks[at]


class _Probe(PagedStep):
    """A dry-run step that records and validates the model's attention calls."""

    def __init__(self, model: LoadedModel) -> None:
        self.model = model
        self.layers: list[int] = []

    def attend(
        self, layer: int, query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, scale: float | None, window: int | None
    ) -> torch.Tensor:
        model = self.model
        expected = ((model.heads, 1, model.head_dim), (model.kv_heads, 1, model.head_dim), (model.kv_heads, 1, model.head_dim))
        found = (tuple(query.shape), tuple(key.shape), tuple(value.shape))
        if found != expected:
            raise _unsupported(model, f"layer {layer} has query, key and value shapes {found}, expected {expected}")
        if window != _get_configured_window(model, layer):
            raise _unsupported(model, f"layer {layer} passes sliding window {window}, which differs from its configuration")
        self.layers.append(layer)
        return query.transpose(0, 1)


def check_supported(model: LoadedModel) -> None:
    """Raise ModelFilesError if paged attention would not reproduce the model's own attention.

    The check runs one token through the model. Every layer must call attention exactly once, with the expected KV shape and no
    unsupported option such as logit soft-capping, attention sinks or a custom mask.
    """
    kinds = set(getattr(model.model.config, "layer_types", None) or ()) - {"full_attention", "sliding_attention"}
    if kinds:
        raise _unsupported(model, f"unsupported layer types: {', '.join(sorted(kinds))}")
    probe = _Probe(model)
    with torch.inference_mode():
        one = torch.zeros(1, dtype=torch.int64)
        probe.forward(model.model, one, one, one)
    if probe.layers != list(range(model.layers)):
        raise _unsupported(model, f"each of {model.layers} layers must call {ATTENTION} once, got calls from {probe.layers}")


def _paged_attention(
    module: torch.nn.Module,
    query: torch.Tensor,
    key: torch.Tensor,
    value: torch.Tensor,
    attention_mask: torch.Tensor | None,
    **options: Any,
) -> tuple[torch.Tensor, None]:
    """Implement the transformers attention interface by delegating to the current step.

    ``query`` is ``[1, heads, rows, head_dim]``. ``key`` and ``value`` are ``[1, kv_heads, rows, head_dim]``. Returns the output
    ``[1, rows, heads, head_dim]`` and None in place of attention weights.
    """
    step = options.get(_STEP)
    if not isinstance(step, PagedStep):
        raise RuntimeError(f"{ATTENTION} attention must be called through PagedStep.forward")
    if isinstance(step, _Probe):
        unknown = sorted(name for name, given in options.items() if given is not None and name not in _KNOWN_OPTIONS)
        if attention_mask is not None:
            unknown.append("attention_mask")
        if not getattr(module, "is_causal", True):
            unknown.append("is_causal=False")
        if unknown:
            raise _unsupported(step.model, f"unsupported attention options: {', '.join(unknown)}")
    layer = module.layer_idx
    assert isinstance(layer, int)  # noqa: S101 - narrows torch's Tensor | Module
    window = options.get("sliding_window")
    return step.attend(layer, query[0], key[0], value[0], options.get("scaling"), window)[None], None


def _get_configured_window(model: LoadedModel, layer: int) -> int | None:
    config = model.model.config
    window: int | None = getattr(config, "sliding_window", None)
    kinds = getattr(config, "layer_types", None)
    return window if kinds is None or kinds[layer] == "sliding_attention" else None


def _unsupported(model: LoadedModel, why: str) -> ModelFilesError:
    return ModelFilesError(
        f"the reference engine cannot run {model.name}", why=why, hint="Use an architecture such as Llama, Qwen3 or Mistral."
    )


AttentionInterface.register(ATTENTION, _paged_attention)
