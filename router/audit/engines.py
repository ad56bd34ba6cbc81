"""Sends an audit's own requests to one vLLM or SGLang instance."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from kvferry.common.protocol.audits import PARAM, Action, Order, Sketch, join_replies
from kvferry.errors import DeadlineExceededError, KvferryError, ProtocolError, Where
from kvferry.router.backends.proxy.monitor import ProxyMonitor
from kvferry.router.backends.proxy.ranks import RANK_HEADER
from kvferry.router.backends.sglang.bodies import add_order
from kvferry.router.backends.sglang.named_ranks import RANK
from kvferry.router.fleet.instances import SGLANG
from kvferry.router.fleet.lag import running_timeout
from kvferry.router.payloads.bodies import parse, write

CALL_SECONDS = 120.0

_MIN_POLL_SECONDS = 0.02
_MAX_POLL_SECONDS = 1.0
# The ranks read a fixed amount of KV in each step, and a poll turns quick, empty steps into forward passes. Concurrent audits
# would thus hold each other up, unless each pauses for longer than its poll has taken.
_PAUSE_PER_POLL_SECOND = 3.0
_MAX_PAUSE_SECONDS = 8.0
_FULL_REPLY_BYTES = 1 << 18  # After a shorter reply, the ranks have yet to produce the rest.

# SGLang's health checks use this name. A decode instance then skips the hand-off, and connects to nothing.
_NO_PREFILL_HOST = "2.2.2.2"


def build_body(tokens: Sequence[int], model: str, salt: str, max_tokens: int) -> dict[str, Any]:
    """Return a request for ``/v1/completions``."""
    optional = {name: value for name, value in (("model", model), ("cache_salt", salt)) if value}
    return {"prompt": list(tokens), "max_tokens": max_tokens, "temperature": 0, "ignore_eos": True, **optional}


@dataclass(frozen=True, slots=True)
class Target:
    """A model on one data-parallel rank of an instance. Every call may raise KvferryError.

    Attributes:
        rank: None if the instance has only one.
        encode: Encodes and signs an order.
        credentials: The headers of the audited request, for an engine whose key the router does not have.
    """

    monitor: ProxyMonitor
    rank: int | None
    model: str
    encode: Callable[[Order], dict[str, Any]]
    credentials: Mapping[str, str] = field(default_factory=dict)

    @property
    def name(self) -> str:
        return self.monitor.instance.label

    @property
    def is_sglang(self) -> bool:
        return self.monitor.instance.kv_format.engine == SGLANG

    async def run(self, action: Action, tokens: Sequence[int], salt: str) -> str:
        """Have the instance serve a prompt alone, and return the ID of the order."""
        order = Order(action, secrets.token_hex(16))
        await self._send(order, tokens, salt, 1)
        return order.id

    async def collect(self, id_: str) -> Sketch:
        """Take a sketch, and wait for it if the ranks are still reading the KV."""
        try:
            async with running_timeout(CALL_SECONDS):
                replies = await self._fetch_replies(Order(Action.COLLECT, id_))
            return await asyncio.to_thread(join_replies, replies)
        except KvferryError:
            raise
        except TimeoutError:
            raise DeadlineExceededError("an audit's request timed out", where=Where(peer=self.name)) from None
        except (ValueError, LookupError, TypeError):
            why = "the engine needs a current kvferry, and the router's KVFERRY_AUDIT_KEY or KVFERRY_ADMIN_KEY in its environment"
            raise ProtocolError(f"{self.name} ignored the audit", why=why) from None

    async def _fetch_replies(self, order: Order) -> list[dict[str, Any]]:
        replies = []
        pause = _MIN_POLL_SECONDS
        now = asyncio.get_running_loop().time
        while True:
            sent_at = now()
            # vLLM's ranks may report a sketch one step late, so this request takes two.
            response = await self._send(order, (0,), "", 2)
            replies.append(await asyncio.to_thread(self._read_reply, response))
            if not replies[-1].get("has_more"):
                return replies
            if len(response) < _FULL_REPLY_BYTES:
                min_pause = min(_PAUSE_PER_POLL_SECOND * (now() - sent_at), _MAX_PAUSE_SECONDS)
                await asyncio.sleep(max(pause, min_pause))
                pause = min(2 * pause, _MAX_POLL_SECONDS)

    def _read_reply(self, response: bytes) -> dict[str, Any]:
        body = parse(response)
        return dict(body["meta_info"][PARAM][0] if self.is_sglang else body["kv_transfer_params"][PARAM])

    async def _send(self, order: Order, tokens: Sequence[int], salt: str, max_tokens: int) -> bytes:
        client = self.monitor.client
        headers = {"content-type": "application/json", "x-request-id": f"kvferry-audit-{secrets.token_hex(8)}"}
        headers |= {**self.credentials, **client.key.get_headers()}
        if self.is_sglang:
            path = "/generate"
            body = self._build_sglang_body(order, tokens, salt)
        else:
            path = "/v1/completions"
            params = {"kv_transfer_params": {PARAM: self.encode(order)}}
            body = build_body(tokens, self.model, salt, max_tokens) | params
            headers |= {} if self.rank is None else {RANK_HEADER: str(self.rank)}
        try:
            async with running_timeout(CALL_SECONDS):
                status, response = await client.fetch(path, headers, write(body))
        except TimeoutError:
            raise DeadlineExceededError("an audit's request timed out", where=Where(peer=self.name)) from None
        if status != 200:  # The response is not quoted, because it may repeat the prompt.
            hint = "Give the router --engine-api-key-file." if status in (401, 403) else "Its log names the cause."
            raise ProtocolError(f"{self.name} refused an audit's request with HTTP {status}", hint=hint)
        return response

    def _build_sglang_body(self, order: Order, tokens: Sequence[int], salt: str) -> Mapping[str, Any]:
        """A prefill instance answers a one-token request by itself if that names no bootstrap host."""
        room = 1 + secrets.randbits(62)
        body = {
            "input_ids": list(tokens),
            "sampling_params": {"max_new_tokens": 1, "temperature": 0},
            "bootstrap_room": room,
            "bootstrap_host": None if self.monitor.instance.role.prefills else _NO_PREFILL_HOST,
            "cache_salt": salt or None,
            "lora_path": self.model if self.model in self.monitor.adapters else None,
            RANK: self.rank,
        }
        return add_order("/generate", body, self.encode(order), room)
