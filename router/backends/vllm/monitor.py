"""Watches one vLLM instance: its health, models, block size, progress and hand-off failures.

``/health`` stays 200 while the engine process hangs, so progress is read from the scheduler's metrics instead. They change with
every step, including each chunk of a long prefill. If they stand still while work is pending, a one-token canary request
distinguishes an engine that is merely waiting from one that hangs. An engine that was paused on purpose, as for a weight
update, is avoided but stays ready, so that pausing a whole fleet does not make every router unready.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import re
from dataclasses import replace

from pydantic_core import from_json, to_json

from kvferry.errors import PeerUnavailableError, Where
from kvferry.router.backends.proxy.client import Client
from kvferry.router.backends.proxy.kv_events import CacheMirror, resolve_endpoint
from kvferry.router.backends.proxy.monitor import ProxyMonitor
from kvferry.router.backends.vllm.handoffs import HandoffHealth
from kvferry.router.cluster import Cluster
from kvferry.router.instances import VLLM
from kvferry.types import Role

__all__ = ["Monitor"]

_CHECK_SECONDS = 5.0
_CANARY_SECONDS = 2.0
_PAUSE_CHECK_SECONDS = 0.5
_FINGERPRINT_REFRESH_SECONDS = 5.0
_IDLE_SCRAPE_SECONDS = 30.0
# An instance that refuses canaries (it requires an API key) cannot prove its recovery, so it gets traffic again after this time.
_EJECTION_SECONDS = 30.0
_PROGRESS = re.compile(rb"\nvllm:(?:kv_cache_usage_perc|num_requests_(?:running|waiting)|(?:prompt|generation)_tokens_total)\{.*")
_HANDOFFS = re.compile(rb"\nvllm:kvferry_(received|lost)_prompts_total\{.*\} ([\d.e+]+)")
_PAUSED = re.compile(rb'"is_paused": ?(true|false)')
_NUM_BLOCKS = re.compile(rb'\nvllm:cache_config_info\{.*\bnum_gpu_blocks="(\d{1,9})"')
_USAGE = re.compile(rb"\nvllm:kv_cache_usage_perc\{.*\} (\d[\d.e+-]*)")
_REQUESTS = re.compile(rb"\nvllm:num_requests_(?:running|waiting)\{.*\} (\d{1,9})")
_BLOCK_SIZE = re.compile(rb'\nvllm:cache_config_info\{(?:.*,)?block_size="(\d+)"')


class Monitor(ProxyMonitor):
    """The router's knowledge of one instance.

    Attributes:
        mirror: Its prefix cache, if it publishes KV events.
    """

    def __init__(self, client: Client, role: Role, cluster: Cluster, stall_seconds: float) -> None:
        super().__init__(client, role, cluster, VLLM)
        self.mirror: CacheMirror | None = None
        self.handoffs = HandoffHealth()
        self._stall_seconds = stall_seconds
        self._pending_since = math.inf  # Since when the engine has had work without showing progress.
        self._next_scrape = -math.inf
        self._can_pause, self._is_paused = True, False
        self._progress: list[bytes] = []

    def close(self) -> None:
        if self.mirror is not None:
            self.mirror.close()
            self.mirror = None

    def note_request(self, source: str | None = None) -> None:
        """Record that a request is being sent, whose KV comes from the prefill instance ``source``."""
        self._pending_since = min(self._pending_since, self._cluster.clock.now())
        if source is not None:
            self.handoffs.note_start(source)

    async def check(self, *, follows_events: bool, follows_load: bool = False) -> None:
        """Run one health check. Raises PeerUnavailableError if the instance is down or hung."""
        where, now = Where(peer=self.client.name), self._cluster.clock.now
        next_scrape, self._next_scrape = self._next_scrape, -math.inf  # After a failure it may restart with other settings.
        if self._can_pause or next_scrape == -math.inf:
            await self._check_paused()
        if now() - self._pending_since >= self._stall_seconds / 2 and not self._is_paused:
            await self._send_canary()  # Before the scrape, so that a step that ends meanwhile counts.
        try:
            async with asyncio.timeout(_CHECK_SECONDS):
                (health, _), (listing, _) = (
                    await self.client.fetch("/health"),
                    await self.list_models(self.client.key.get_headers()),
                )
                self.requires_key = listing in (401, 403)
                if health >= 300 and listing != 200 and not self.requires_key:  # A proxy may expose only /v1.
                    raise PeerUnavailableError("the URL is not a vLLM server", where=where, why=f"/health returned HTTP {health}")
                if next_scrape == -math.inf and follows_events:
                    with contextlib.suppress(PeerUnavailableError):
                        self._subscribe((await self.client.fetch("/kv_event_sources"))[1])
                if follows_load or self._pending_since < math.inf or now() >= next_scrape:
                    self._read_metrics((await self.client.fetch("/metrics"))[1])
                    next_scrape = now() + _IDLE_SCRAPE_SECONDS
        except TimeoutError:
            error = PeerUnavailableError("the health check timed out", where=where, why=f"no response in {_CHECK_SECONDS:g} s")
            if now() - self._pending_since >= self._stall_seconds:
                self._cluster.report_stall(self.client.name, error)
            raise error from None
        self._next_scrape = next_scrape
        is_stalled = now() - self._pending_since >= self._stall_seconds
        if self._is_paused:
            if is_stalled or not self.instance.role.decodes:  # Moving a decode request discards the tokens generated so far.
                self._cluster.report_stall(self.client.name, PeerUnavailableError("the vLLM engine is paused", where=where))
            return
        # Without metrics, a canary that is queued behind a long prefill would look like a hang.
        if self._progress and is_stalled:
            why = f"it has made no progress for {self._stall_seconds:g} s"
            hint = "If one engine step can take that long, raise --stall-timeout."
            error = PeerUnavailableError("the vLLM engine is hung", where=where, why=why, hint=hint)
            self._cluster.report_stall(self.client.name, error)
            raise error

    async def refresh_fingerprint(self) -> None:
        """Make an idle engine run a step, because its connector notices and announces new weights only then.

        Otherwise an updated instance that gets no requests because of its old fingerprint would never return to service.
        """
        is_idle = self._pending_since == math.inf and not (self._is_paused or self.requires_key)
        if is_idle and self._cluster.clock.now() - self.progressed_at >= _FINGERPRINT_REFRESH_SECONDS:
            await self._send_canary()

    def _subscribe(self, sources: bytes) -> None:
        """Follow the instance's KV events if it has one publisher."""
        endpoint = ""
        with contextlib.suppress(ValueError, AttributeError, LookupError, TypeError):
            [source] = from_json(sources).values()
            endpoint = resolve_endpoint(source["endpoint"], self.client.name)
        if self.mirror is None or self.mirror.endpoint != endpoint:
            self.close()
            self.mirror = CacheMirror(endpoint, self.cache) if endpoint else None

    def _read_metrics(self, text: bytes) -> None:
        if (progress := _PROGRESS.findall(text)) != self._progress:
            self._progress = progress
            self._note_progress()
        handoffs, block_size = _HANDOFFS.findall(text), _BLOCK_SIZE.search(text)
        num_blocks, usage, cache = _NUM_BLOCKS.search(text), _USAGE.search(text), self.cache
        cache.num_blocks, cache.usage = int(num_blocks[1]) if num_blocks else 0, float(usage[1]) if usage else 0.0
        if block_size and not len(cache):
            cache.block_tokens = int(block_size[1])
        self._report_load(
            sum(map(int, _REQUESTS.findall(text))), len(_USAGE.findall(text)) * cache.num_blocks * cache.block_tokens
        )
        # kvferry's connector needs equal block sizes. Other connectors may convert between them.
        settings = (("block_size", block_size[1].decode()),) if handoffs and block_size else ()
        self._update(kv_format=replace(self.instance.kv_format, settings=settings))
        received, lost = (sum(float(value) for name, value in handoffs if name == kind) for kind in (b"received", b"lost"))
        self.handoffs.set_totals(received, lost)

    def _note_progress(self) -> None:
        self.progressed_at = self._cluster.clock.now()
        self._pending_since = self.progressed_at if self._cluster.registry.get_load(self.client.name) else math.inf

    async def _check_paused(self) -> None:
        """Read ``/is_paused``, which exists wherever ``/pause`` does. An engine that is too busy to respond keeps its state."""
        with contextlib.suppress(TimeoutError, PeerUnavailableError):
            async with asyncio.timeout(_PAUSE_CHECK_SECONDS):
                found = _PAUSED.search((await self.client.fetch("/is_paused"))[1])
            was_paused, self._is_paused, self._can_pause = self._is_paused, bool(found and found[1] == b"true"), bool(found)
            if was_paused and not self._is_paused:
                self._note_progress()
        self._cluster.registry.set_paused(self.client.name, is_paused=self._is_paused)

    async def _send_canary(self) -> None:
        body = to_json({"model": self.instance.models[0] or None, "prompt": [0], "max_tokens": 1, "temperature": 0})
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_CANARY_SECONDS):
                headers = {"content-type": "application/json", **self.client.key.get_headers()}
                status, _ = await self.client.fetch("/v1/completions", headers, body)
            overdue = self._cluster.clock.now() - self._pending_since - self._stall_seconds
            if status == 200:
                self._note_progress()
            elif overdue >= _EJECTION_SECONDS or (overdue < 0 and not self._cluster.registry.get_load(self.client.name)):
                self._pending_since = math.inf
