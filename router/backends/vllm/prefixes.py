"""Finds exact cached prefixes of vLLM prompts, from KV events and from the directory entries of KV stores."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Mapping, Sequence
from typing import Any

from pydantic_core import from_json, to_json

from kvferry.errors import PeerUnavailableError
from kvferry.keys import Namespace, block_keys
from kvferry.router.backends.vllm.monitor import Monitor
from kvferry.router.engine_cache import hash_blocks
from kvferry.router.scheduling.index import Index

__all__ = ["refine_hits"]

_TOKENIZE_SECONDS = 0.25
_PROMPT_FIELDS = (
    *("model", "prompt", "messages", "tools", "chat_template", "chat_template_kwargs"),
    *("add_generation_prompt", "continue_final_message", "add_special_tokens"),
)
# These can change the prompt, but /tokenize does not accept them.
_UNTOKENIZABLE_FIELDS = ("documents", "reasoning_effort", "truncate_prompt_tokens")


async def refine_hits(
    hits: dict[str, float], monitors: Sequence[Monitor], index: Index | None, body: Mapping[str, Any], headers: Mapping[str, str]
) -> None:
    """Correct the estimated hit ratios of ``monitors`` in place. The first one tokenizes; if that fails, nothing changes."""
    if not (tokens := await _tokenize(monitors[0], body, headers)):
        return
    adapter = next((name for name in monitors[0].adapters if name == body.get("model")), None)
    salt, chains = body.get("cache_salt") or "", dict[int, list[int]]()
    for monitor in monitors:
        if (mirror := monitor.mirror) and (size := mirror.block_size):
            if size not in chains:
                chains[size] = hash_blocks(tuple(filter(None, (adapter, salt))), tokens, size)
            estimate = 0.0 if mirror.is_complete else hits.get(monitor.client.name, 0.0)
            hits[monitor.client.name] = max(estimate, mirror.count_cached(chains[size]) * size / len(tokens))
    if index is None or adapter:  # Stores do not hold the KV of adapters.
        return
    owners = {each.store.address: each.client.name for each in monitors if each.store}
    workers = [each.store.worker for each in monitors if each.store and each.store.worker]
    for kind in dict.fromkeys((worker.fingerprint, worker.layout.block_tokens) for worker in workers):
        for address, ratio in (await index.shares(await asyncio.to_thread(block_keys, Namespace(salt), *kind, tokens))).items():
            if name := owners.get(address):
                hits[name] = max(ratio, hits.get(name, 0.0))


async def _tokenize(monitor: Monitor, body: Mapping[str, Any], headers: Mapping[str, str]) -> list[int] | None:
    """Return the prompt's token IDs, or None for a malformed prompt, one with media, or a slow instance."""
    with contextlib.suppress(PeerUnavailableError, TimeoutError, ValueError, LookupError, TypeError, AttributeError):
        contents = [each["content"] for each in body.get("messages", ()) if isinstance(each.get("content"), list)]
        if any(part["type"] != "text" for parts in contents for part in parts) or any(map(body.get, _UNTOKENIZABLE_FIELDS)):
            return None
        if not isinstance(tokens := body.get("prompt"), list):
            request = to_json({name: body[name] for name in _PROMPT_FIELDS if name in body})
            async with asyncio.timeout(_TOKENIZE_SECONDS):
                tokens = from_json((await monitor.client.fetch("/tokenize", headers, request))[1])["tokens"]
        if set(map(type, tokens)) == {int} and min(tokens) >= 0 and max(tokens) < 1 << 32:
            return list(tokens)
    return None
