"""Identifies what determines a request's KV besides the weights: its tokens, its LoRA adapter and its embeddings.

SGLang separates cached prefixes by a request's ``extra_key``, to which it appends the adapter's ID. That ID is random or derived
from the adapter's name and path, so it cannot key KV that leaves the process. A digest of the loaded tensors replaces it.
"""

from __future__ import annotations

import hashlib
import uuid
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any
from weakref import WeakKeyDictionary

import torch
import xxhash

from kvferry.common.protocol.withdrawals import SGLANG_LABEL
from kvferry.workers.resume.computation import pack_prompt

_LABEL = "<kvferry>"  # Marks kvferry's suffix of a request's extra_key. Stored block keys hash it, so it must not change.
_ESCAPED_LABEL = "<kvferry>:"


@dataclass(frozen=True, slots=True)
class _Adapter:
    name: str
    digest: str


# Caches the hash of each loaded LoRA adapter's tensors, by SGLang's LoRAAdapter object.
_digests: WeakKeyDictionary[Any, str] = WeakKeyDictionary()


@dataclass(frozen=True, slots=True)
class Inputs:
    """Digests of a request's tokens and adapter, which must be equal on both sides of its hand-off."""

    digests: Mapping[str, str]
    adapter: _Adapter | None

    def complete(self, payload: Mapping[str, Any]) -> dict[str, Any]:
        """Add the LoRA adapter to the ``/generate`` body that SGLang sends to prefill a preempted request again.

        SGLang's body lacks ``lora_path``, although its ``extra_key`` identifies the adapter. No other input needs restoring,
        because a preempted request with inputs other than tokens is aborted.
        """
        if salt := self.digests.get("withdrawals"):
            payload = {**payload, "extra_key": (payload.get("extra_key") or "").replace(SGLANG_LABEL + salt, "") or None}
        if self.adapter is None:
            return dict(payload)
        extra_key = (payload.get("extra_key") or "").replace(_LABEL + self.adapter.digest, "")
        return {**payload, "lora_path": self.adapter.name, "extra_key": extra_key or None}


def label_request(request: Any, lora_manager: Any, withdrawal_salt: str | None = None) -> None:
    """Make ``request.extra_key`` identify the adapter's content and the withdrawals, before the request's first cache lookup.

    A request with input embeddings gets a random key, because its token IDs do not determine its KV. SGLang does not cache its
    prefix, but a decode instance would still look it up, and offload its KV to the store under the token IDs.
    """
    # SGLang queues a preempted request again. Its prefix cache key (extra_key) has then already been rewritten, and must not
    # change a second time.
    if hasattr(request, "kvferry_adapter"):
        return
    request.kvferry_adapter = None
    request.kvferry_withdrawal_salt = withdrawal_salt
    label = ""
    # Escape kvferry's marker in the client's own extra_key, so that a client cannot forge a LoRA adapter's cache key.
    key = (request.extra_key or "").replace(_LABEL, _ESCAPED_LABEL)
    if request.lora_id is not None:
        key = key.replace(request.lora_id, "")
        label = uuid.uuid4().hex
        if (loaded := lora_manager.loras.get(request.lora_id)) is not None:
            if loaded not in _digests:
                _digests[loaded] = _hash_adapter(loaded, lora_manager.target_modules)
            label = _digests[loaded]
            request.kvferry_adapter = _Adapter(lora_manager.lora_refs[request.lora_id].lora_name, label)
    if request.input_embeds is not None or request.positional_embed_overrides is not None:
        label = uuid.uuid4().hex
    if withdrawal_salt:
        key += SGLANG_LABEL + withdrawal_salt
    if key or label:
        request.extra_key = key + (_LABEL + label if label else "")


def describe_inputs(request: Any, num_tokens: int | None = None) -> Inputs:
    """Return the hashes of a request's tokens, LoRA adapter and media processor, which the two sides of a hand-off compare.

    If the request already has output, as after a preemption, the tokens include it. ``num_tokens`` limits the hash to that many
    leading tokens, for a transfer between decode instances.
    """
    adapter = request.kvferry_adapter
    digests = {"adapter": adapter.digest if adapter else ""}
    if (salt := getattr(request, "kvferry_withdrawal_salt", None)) is not None:
        digests["withdrawals"] = salt
    if processor := getattr(request, "kvferry_processor", ""):
        digests["processor"] = processor
    # Hash the tokens only for text prompts, because the token IDs of media placeholders can differ between instances.
    if request.multimodal_inputs is None:
        tokens = pack_prompt(request.origin_input_ids)
        if output := request.output_ids[:-1]:
            tokens = tokens + pack_prompt(output)
        digests["tokens"] = xxhash.xxh3_128_hexdigest(tokens if num_tokens is None else tokens[:num_tokens])
    return Inputs(digests, adapter)


def _hash_adapter(adapter: Any, target_modules: Iterable[str]) -> str:
    """Return a digest of a LoRA adapter's tensors, and of the settings with which SGLang applies them.

    This also replaces the adapter's tensors with private copies. The originals may be memory-mapped from a file. If that were
    overwritten before SGLang uploads them to the GPU, the weights in use would no longer match the digest.
    """
    groups = [*(layer.weights for layer in adapter.layers), adapter.embedding_layers, adapter.added_tokens_embeddings]
    applied = sorted(module for module in target_modules if any(module in name for group in groups for name in group))
    state = hashlib.sha256(repr((float(adapter.scaling), applied)).encode())
    for group in groups:
        for name in sorted(group):
            tensor = group[name] = group[name].detach().clone(memory_format=torch.contiguous_format)
            state.update(repr((name, str(tensor.dtype), tuple(tensor.shape))).encode())
            state.update(tensor.view(-1).view(torch.uint8).numpy().data)
    return state.hexdigest()[:32]
