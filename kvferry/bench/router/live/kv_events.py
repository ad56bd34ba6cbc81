"""Publishes a mock engine's prefix cache as vLLM's KV events, which vllm-router's ``kv_aware`` policy follows."""

from __future__ import annotations

import asyncio
import hashlib
import json
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import cbor2
import zmq.asyncio
from msgspec import msgpack

from kvferry.bench.router.engine import HOST
from kvferry.bench.router.workload import MODEL
from kvferry.sim.model.cache import KvCache

# vllm-router assumes this block size behind disaggregation, so each of the model's blocks is published as several.
_EVENT_BLOCK_TOKENS = 16
_ROOT_SEED = "vllm-none-hash"
_TOPIC = "kv"
_END_OF_REPLAY = b"", (-1).to_bytes(8, "big", signed=True), b""
# vllm-router follows an engine's events only if it knows how the engine hashes its blocks.
_RANK_LAYOUT = {
    "rank": 0,
    "model": MODEL,
    "weight_version": "default",
    "prefix_caching": True,
    "hash_algorithm": "sha256_cbor",
    "hash_seed": _ROOT_SEED,
    "hash_block_size": _EVENT_BLOCK_TOKENS,
    "full_hashes": True,
    "hash_lookahead_tokens": 0,
    "speculative_tokens": 0,
    "declared_groups": 1,
    "groups": [{"group_idx": 0, "block_size": _EVENT_BLOCK_TOKENS, "kind": "full_attention", "spec_type": "FullAttentionSpec"}],
}


class KvEventPublisher:
    """Serves live and replayed events on free loopback ports. ``block_tokens`` is the block size of ``cache``."""

    def __init__(self, cache: KvCache, block_tokens: int) -> None:
        self._cache = cache
        self._block_tokens = block_tokens
        self._hashes: dict[int, list[bytes]] = {}  # The published blocks, by the model's key.
        self._messages: list[tuple[bytes, bytes, bytes]] = []
        self._context = zmq.asyncio.Context()
        self._live = self._context.socket(zmq.PUB)
        self._replay = self._context.socket(zmq.ROUTER)
        self.endpoint = _bind(self._live)
        self.replay_endpoint = _bind(self._replay)
        self._replaying = asyncio.create_task(self._serve_replays())

    async def publish(self, keys: Sequence[int], token_ids: list[int]) -> None:
        """Publish the evictions since the last call, and the new blocks of a prompt that has just been computed."""
        events = [*self._list_evictions(), *self._list_new_blocks(keys, token_ids)]
        if events:
            number = len(self._messages).to_bytes(8, "big")
            message = _TOPIC.encode(), number, msgpack.encode([time.time(), events, 0])
            self._messages.append(message)
            await self._live.send_multipart(message)

    def close(self) -> None:
        self._replaying.cancel()
        self._context.destroy(linger=0)

    async def _serve_replays(self) -> None:
        while True:
            client, _, first = await self._replay.recv_multipart()
            for message in (*self._messages[int.from_bytes(first, "big") :], _END_OF_REPLAY):
                await self._replay.send_multipart((client, b"", *message))

    def _list_evictions(self) -> list[dict[str, Any]]:
        evicted = [key for key in self._hashes if not self._cache.match([key])]
        return [
            {"type": "BlockRemoved", "block_hashes": self._hashes.pop(key), "medium": "GPU", "group_idx": 0} for key in evicted
        ]

    def _list_new_blocks(self, keys: Sequence[int], token_ids: list[int]) -> list[dict[str, Any]]:
        events = []
        parent = None
        num_cached = self._cache.match(keys) // self._block_tokens
        for index, key in enumerate(keys[:num_cached]):
            if key not in self._hashes:
                tokens = token_ids[index * self._block_tokens : (index + 1) * self._block_tokens]
                self._hashes[key] = _hash_blocks(parent, tokens)
                events.append(_describe_stored(self._hashes[key], parent, tokens))
            parent = self._hashes[key][-1]
        return events


def build_router_flags(publishers: Mapping[str, KvEventPublisher], run_dir: Path) -> list[str]:
    """Return the flags with which vllm-router follows the publishers, which are keyed by their instances' URLs."""
    layouts = run_dir / "kv-layouts.json"
    layouts.write_text(json.dumps({url: {"ranks": [_RANK_LAYOUT]} for url in publishers}))
    flags = [f"--kv-hybrid-layout={layouts}"]
    for url, publisher in publishers.items():
        flags.append(f"--pd-kv-events={url}={publisher.endpoint}")
        flags.append(f"--kv-event-replay-source={url}={publisher.replay_endpoint}")
        flags.append(f"--kv-event-topic={url}={_TOPIC}")
    return flags


def _bind(socket: zmq.asyncio.Socket) -> str:
    port = socket.bind_to_random_port(f"tcp://{HOST}")
    return f"tcp://{HOST}:{port}"


def _hash_blocks(parent: bytes | None, token_ids: list[int]) -> list[bytes]:
    """Return the chained hashes that vLLM gives these tokens. vllm-router computes the same ones from a prompt."""
    hashes = []
    previous = parent or _hash(_ROOT_SEED)
    for start in range(0, len(token_ids), _EVENT_BLOCK_TOKENS):
        previous = _hash((previous, token_ids[start : start + _EVENT_BLOCK_TOKENS], None))
        hashes.append(previous)
    return hashes


def _hash(value: object) -> bytes:
    return hashlib.sha256(cbor2.dumps(value, canonical=True)).digest()


def _describe_stored(hashes: list[bytes], parent: bytes | None, token_ids: list[int]) -> dict[str, Any]:
    return {
        "type": "BlockStored",
        "block_hashes": hashes,
        "parent_block_hash": parent,
        "token_ids": token_ids,
        "block_size": _EVENT_BLOCK_TOKENS,
        "lora_id": None,
        "medium": "GPU",
        "lora_name": None,
        "group_idx": 0,
        "kv_cache_spec_kind": "full_attention",
    }
