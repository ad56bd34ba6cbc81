"""Watches one instance of the reference engine."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from kvferry.clock import Clock
from kvferry.common.protocol.generation import REFERENCE, Health
from kvferry.errors import KvferryError, PeerUnavailableError, Where
from kvferry.router.backends.proxy.client import Client, quote_response
from kvferry.router.backends.proxy.http.session import is_connection_refused
from kvferry.router.backends.proxy.monitor import ProxyMonitor
from kvferry.router.estimates.batch import BatchReport
from kvferry.router.fleet.blame import HungError
from kvferry.router.fleet.catalog import Catalog
from kvferry.router.fleet.engine_cache import PromptTotals
from kvferry.router.fleet.lag import running_timeout
from kvferry.router.fleet.registry import Registry
from kvferry.router.scheduling.scheduler import Scheduler
from kvferry.types import Role

_CHECK_SECONDS = 5.0


class Monitor(ProxyMonitor):
    """``health`` is the instance's latest report. ``report_stall`` fails the requests on an instance."""

    def __init__(
        self,
        client: Client,
        role: Role,
        *,
        catalog: Catalog,
        clock: Clock,
        registry: Registry,
        report_stall: Callable[[str, KvferryError], None],
        scheduler: Scheduler,
    ) -> None:
        super().__init__(client, role, REFERENCE, catalog=catalog, clock=clock, registry=registry, scheduler=scheduler)
        self.health = Health()
        self.has_prefix_cache = False  # It has only its store.
        self._report_stall = report_stall
        self._checked_at = clock.now()

    async def check(self) -> None:
        """Run a health check. Raises KvferryError if the instance is down, frozen or without its sidecar."""
        where = Where(peer=self.client.name)
        try:
            async with running_timeout(_CHECK_SECONDS):
                await self._read_health()
        except TimeoutError:
            # The server does not wait for the engine's steps, so its process or its host has stopped.
            error = HungError("the health check timed out", where=where)
            self._report_stall(self.client.name, error)
            raise error from None
        except KvferryError as error:
            if is_connection_refused(error):
                self.reset_at = self._clock.now()
            raise
        if not self.health.source:
            raise PeerUnavailableError("the worker has lost its sidecar", where=where, hint="It attaches again by itself.")

    async def _read_health(self) -> None:
        started = self._clock.now()
        status, headers, raw = await self.client.fetch_with_headers("/health")
        try:
            health = msgspec.json.decode(raw if status == 200 else b"", type=Health)
        except msgspec.DecodeError:
            raise self.client.classify_failure(quote_response("/health", status, raw)) from None
        self._read_features(headers)
        if self._take_listing_turn():
            await self.list_models({})

        has_worked = health.num_steps != self.health.num_steps
        if has_worked:
            self.progressed_at = started
            self.progressed_after = self._checked_at
            self._registry.ledger.note_progress(self.client.name, self._checked_at)
        self.health = health
        self._checked_at = started
        self.cache.block_tokens = health.block_tokens
        self.cache.num_blocks = health.num_blocks
        self.cache.usage = health.usage
        self.cache.totals = PromptTotals(
            self.client.name, health.num_prompt_tokens, {}, health.token_seconds, health.num_cached_tokens, self._clock.now()
        )
        self._report_load([health.num_running + health.num_waiting], health.num_blocks * health.block_tokens)
        has_queue = health.num_waiting > 0
        self._report_batch(BatchReport(health.num_running, health.max_sequences, has_queue, has_queue, has_worked, health.usage))
