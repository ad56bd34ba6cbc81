"""Builds the fingerprint of a vLLM rank from its configuration.

The English strings here are stored data: they enter block keys, disk headers and object names. Never reword them, and add a
setting only when it differs from its default, so that ordinary configurations keep their keys.
``kvferry/common/protocol/formats.py`` parses some of them.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from pathlib import PurePath
from typing import Any

from kvferry.common.protocol.attention_backends import PageKind, classify_pages
from kvferry.common.protocol.formats import NO_DRAFTER
from kvferry.keys import Fingerprint
from kvferry.layout import Layout
from kvferry.workers.models import rope_of
from kvferry.workers.vllm.compat.runtime import is_default_quantization

_DRAFTERS_WITHOUT_KV = ("ngram", "ngram_gpu", "suffix", "medusa", "mlp_speculator")


def build_fingerprint(
    base: Fingerprint,
    engine: Any,
    layout: Layout,
    layers: Sequence[Any],
    groups: Sequence[Collection[str]] = (),
    extra_traits: Sequence[str] = (),
    backends: Sequence[str] | None = None,
) -> Fingerprint:
    """Extend ``base``, the fingerprint of the model's files, by the vLLM settings that change KV bytes.

    Args:
        engine: The ``VllmConfig``.
        layout: The layout of this rank's KV cache.
        layers: vLLM's attention layers.
        groups: The layer names of each KV cache group.
        extra_traits: Further phrases for the fingerprint, which describe the KV cache's format.
        backends: The names of the attention backends of all pipeline stages. By default, those of ``layers`` are used.
    """
    model = engine.model_config
    rope = rope_of(model.hf_text_config.to_dict())
    if "longrope" in rope:  # The fingerprint needs the maximum sequence length, because LongRoPE's scaling factors depend on it.
        rope += f", {model.max_model_len} tokens at most"
    traits = (
        base.dtype,
        "vLLM's",
        *_page_traits(layout, layers, groups),
        *extra_traits,
        *_setting_traits(base, engine, list(dict.fromkeys(backends or list_backends(layers)))),
    )
    return replace(base, dtype=", ".join(traits), quantization=_quantization(base, model), rope=rope)


def hash_model_settings(base: Fingerprint, engine: Any) -> str:
    """Hash the settings that affect a model's output. ``base`` is the fingerprint of the model's config.json.

    The hash covers neither the weights nor how the KV is arranged (block size, attention backend and parallelism).
    """
    model = engine.model_config
    traits = [base.revision, base.dtype, _quantization(base, model), *_setting_traits(base, engine, ())]
    if "longrope" in rope_of(model.hf_text_config.to_dict()):
        traits.append(f"{model.max_model_len} tokens at most")
    for name in ("mamba_cache_dtype", "mamba_ssm_cache_dtype", "sliding_window_cache_dtype"):
        dtype = getattr(engine.cache_config, name, None)
        if dtype not in (None, "auto", base.dtype):
            traits.append(f"{name} {dtype}")
    return _digest(traits)


def list_kv_settings(engine: Any) -> tuple[str, ...]:
    """Return the flags that change the KV's format but that the fingerprint does not name. They are not stored."""
    model = engine.model_config
    settings = {"--speculative-config": _describe_drafter(engine.speculative_config)}
    settings["--hf-overrides"] = _digest(model.hf_overrides) if model.hf_overrides else "none"
    settings["--attention-config.indexer_kv_dtype"] = getattr(engine.attention_config, "indexer_kv_dtype", "auto")
    if "longrope" in rope_of(model.hf_text_config.to_dict()):
        settings["--max-model-len"] = str(model.max_model_len)
    for config, name in (
        (model, "disable_sliding_window"),
        (engine.scheduler_config, "disable_hybrid_kv_cache_manager"),
        (engine.cache_config, "mamba_cache_dtype"),
        (engine.cache_config, "mamba_ssm_cache_dtype"),
    ):
        settings[f"--{name.replace('_', '-')}"] = str(getattr(config, name, None) or False).lower()
    return tuple(f"{flag}={value}" for flag, value in settings.items())


def _describe_drafter(config: Any) -> str:
    if config is None or config.method in _DRAFTERS_WITHOUT_KV:
        return NO_DRAFTER
    # MTP layers are in the target's checkpoint, whose path may differ between hosts.
    path = "" if config.method == "mtp" else getattr(config, "model", None) or ""
    return f"{config.method} drafter {PurePath(path).name}".strip()


def list_backends(layers: Sequence[Any]) -> list[str]:
    return [layer.get_attn_backend().get_name() for layer in layers]


def has_plain_pages(layer: Any) -> bool:
    """Return whether a layer's attention backend is known to lay out KV heads as the cache's shape and strides indicate."""
    return classify_pages(list_backends([layer])) == {PageKind.PLAIN}


def _page_traits(layout: Layout, layers: Sequence[Any], groups: Sequence[Collection[str]]) -> Iterator[str]:
    # The fingerprint names the CPU instruction set, because it determines how the attention kernels arrange keys in a page.
    yield next((layer.isa for layer in layers if getattr(layer, "isa", "")), "plain")
    yield f"{layout.block_tokens} tokens a block"
    heads = layout.held_heads
    if len(heads) < layout.total_heads:
        # The fingerprint names the rank's heads, because ranks with other heads have different bytes for the same tokens.
        yield f"heads {heads.start} to {heads.stop - 1} of {layout.total_heads}"
    if layout.layers < layout.total_layers:
        yield f"layers {layout.first_layer} to {layout.held_layers[-1]} of {layout.total_layers}"
    # With several KV cache groups, a block holds only the layers of its group. Instances must therefore group their layers alike
    # to share KV, so the grouping enters the fingerprint.
    if len(groups) > 1:
        yield f"layers in {len(groups)} groups ({_digest([*map(sorted, groups)])})"


def _setting_traits(base: Fingerprint, engine: Any, backends: Sequence[str]) -> Iterator[str]:
    model = engine.model_config
    cache = engine.cache_config
    if model.hf_overrides:
        yield f"{_digest(model.hf_overrides)} overrides the model's own"
    if cache.cache_dtype not in ("auto", base.dtype):
        # fp8 and fp8_e4m3 are two names for one format, so they must give the same fingerprint.
        yield f"--kv-cache-dtype {'fp8' if cache.cache_dtype == 'fp8_e4m3' else cache.cache_dtype}"
        if cache.kv_cache_dtype_skip_layers:
            yield f"--kv-cache-dtype-skip-layers {' '.join(sorted(cache.kv_cache_dtype_skip_layers))}"
    if classify_pages(backends) - {PageKind.PLAIN}:
        yield f"--attention-backend {' '.join(backends)}"
    if model.hf_config_path:
        config = {key: value for key, value in model.hf_config.to_dict().items() if not key.startswith("_")}
        yield f"--hf-config-path {_digest(json.dumps(config, sort_keys=True, default=str))}"
    if model.model_class_overrides:
        yield f"--model-class-overrides {_digest(sorted(model.model_class_overrides.items()))}"
    if engine.attention_config.use_non_causal:
        yield "non-causal attention"


def _quantization(base: Fingerprint, model: Any) -> str:
    scheme: str = model.quantization or base.quantization
    if model.quantization_config is None or is_default_quantization(model):
        return scheme
    return f"{scheme}, --quantization-config {_digest(model.quantization_config)}"


def _digest(value: object) -> str:
    return hashlib.blake2b(repr(value).encode(), digest_size=8).hexdigest()
