"""Finds the cached prefixes of SGLang prompts in the instances' KV events, which also show what other routers have sent."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from kvferry.keys import Fingerprint
from kvferry.router.backends.proxy.prefixes.prompt_fields import MEDIA_FIELDS
from kvferry.router.backends.proxy.request import Call
from kvferry.router.backends.sglang.backend import SglangBackend
from kvferry.router.scheduling.policy import Demand

_KEPT_FIELDS = ("cache_salt", *MEDIA_FIELDS)


async def refine(backend: SglangBackend, demand: Demand, call: Call) -> Demand:
    """Return the demand with its exact length and hits, or unchanged if the prompt was not tokenized.

    The history's estimates remain as lower bounds. The router's mirror lacks the prefixes that HiCache keeps only in host
    memory, and those of requests that are still queued, such as the other samples of an RL group.
    """
    if not isinstance(call.body.get("cache_salt") or "", str):
        return demand
    path, body = _translate(call.path, call.body)
    found = await backend.prefixes.search(demand, body, call.headers, path=path)
    if found is None:
        return demand
    exact = found[0]
    hits = dict(exact.hit_ratios)
    for name, ratio in demand.hit_ratios.items():
        hits[name] = max(ratio, hits.get(name, 0.0))
    return replace(exact, hit_ratios=hits)


def expect_stored(backend: SglangBackend, demand: Demand) -> Demand:
    """Return the demand with the prefix that a plain server can load from another's store.

    A router cannot look up HiCache's keys. But HiCache stores what a server computes, so the server's hit stands for its store's.
    """
    holders = {name: store for name in demand.hit_ratios if (store := _get_store(backend, name))}
    if not holders:
        return demand
    source = holders[max(holders, key=demand.hit_ratios.__getitem__)]
    fetchers = _Fetchers(backend, source)
    stored_ratios = {name: demand.hit_ratios[name] for name in holders if name in fetchers}
    return replace(demand, stored_ratios=stored_ratios, fetchers=fetchers, stored_bytes_per_token=source.token_bytes)


class _Store(NamedTuple):
    """Equal stores have the same keys."""

    fingerprint: Fingerprint
    key_salt: str
    block_tokens: int
    token_bytes: float


@dataclass(frozen=True, slots=True)
class _Fetchers:
    """The names of the instances that can read ``source``."""

    backend: SglangBackend
    source: _Store

    def __contains__(self, name: object) -> bool:
        return _get_store(self.backend, str(name)) == self.source


def _get_store(backend: SglangBackend, name: str) -> _Store | None:
    monitor = backend.monitors.get(name)
    node = monitor.store if monitor and monitor.instance.serves_alone else None
    if node is None or node.worker is None:
        return None
    layout = node.worker.layout
    token_bytes = layout.tp_size * layout.block_bytes / layout.block_tokens
    return _Store(node.worker.fingerprint, node.key_salt, layout.block_tokens, token_bytes)


def _translate(path: str, body: Mapping[str, Any]) -> tuple[str, Mapping[str, Any]]:
    """Return a completion request in place of one that gives its prompt in SGLang's own fields."""
    if path != "/generate" and not body.get("input_ids"):
        return path, body
    kept = {name: body[name] for name in _KEPT_FIELDS if name in body}
    return "/v1/completions", {"prompt": body.get("input_ids") or body.get("text"), **kept}
