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
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from typing import Any

from pydantic_core import from_json, to_json

from kvferry.clock import Clock
from kvferry.common.protocol.batch_size import (
    BATCH_SIZE_HEADER,
    BATCH_STATUS_HEADER,
    BatchStatus,
    parse_batch_size,
    parse_batch_status,
)
from kvferry.common.protocol.engine_report import REPORT_HEADER
from kvferry.common.protocol.trails import Feature
from kvferry.common.protocol.weight_status import WEIGHTS_HEADER, WeightStatus, parse_weight_status
from kvferry.common.protocol.withdrawals import extend_weights
from kvferry.errors import KvferryError, OverloadedError, PeerUnavailableError, Where
from kvferry.router.backends.proxy.client import Client
from kvferry.router.backends.proxy.kv_events import resolve_endpoint
from kvferry.router.backends.proxy.monitor import DIAGNOSIS_SECONDS, ProxyMonitor
from kvferry.router.backends.vllm.aborts import find_abort
from kvferry.router.backends.vllm.handoffs import HandoffHealth
from kvferry.router.backends.vllm.keeping import Keeping
from kvferry.router.backends.vllm.scraping import Scraper
from kvferry.router.backends.vllm.step_reports import StepReports
from kvferry.router.backends.vllm.warm_up import WarmUp, has_warm_peer
from kvferry.router.backends.vllm.weight_reports import WeightReports, compute_report_time
from kvferry.router.estimates.batch import BatchReport
from kvferry.router.fleet.blame import HungError, LongPauseError, PausedError, StoppingError, recast
from kvferry.router.fleet.catalog import Catalog
from kvferry.router.fleet.engine_cache import PromptTotals
from kvferry.router.fleet.instances import VLLM
from kvferry.router.fleet.lag import RunningClock, running_timeout
from kvferry.router.fleet.registry import Registry
from kvferry.router.scheduling.scheduler import Scheduler
from kvferry.types import Role

_CHECK_SECONDS = 5.0
_CANARY_SECONDS = 2.0
_PAUSE_CHECK_SECONDS = 0.5
# The hand-offs that a pause has ended show in the decode instance's metrics up to this long after the resume.
_PAUSE_EFFECT_SECONDS = 5.0
_FINGERPRINT_REFRESH_SECONDS = 5.0
_REFRESH_SECONDS = 30.0
_REFRESH_POLL_SECONDS = 0.05
_IDLE_SCRAPE_SECONDS = 30.0
# An instance that refuses canaries (it requires an API key) cannot prove its recovery, so it gets traffic again after this time.
_EJECTION_SECONDS = 30.0
_MAX_CONNECTORS = 16
# A request that has its KV and waits for a slot is reported like one whose hand-off is in progress. So a batch also counts as
# full if more requests wait than hand-offs explain: this many, plus a fraction of the running ones.
_MAX_LOADING = 2
_MAX_LOADING_FRACTION = 0.25
# A metric that is read here must also be listed in scraping.py.
_ABORTED = re.compile(rb'\nvllm:request_success_total\{.*\bfinished_reason="abort".*\} ([\d.e+]+)')
_PROGRESS = re.compile(rb"\nvllm:(?:kv_cache_usage_perc|num_requests_(?:running|waiting)|(?:prompt|generation)_tokens_total)\{.*")
_GENERATED = re.compile(rb"\nvllm:generation_tokens_total\{.*\} (\d[\d.e+]*)")
_HANDOFFS = re.compile(rb"\nvllm:kvferry_(received|lost)_prompts_total\{.*\} ([\d.e+]+)")
_PROMPT_TOKENS = re.compile(rb'\nvllm:kvferry_prompt_tokens_total\{.*\bsource="(\w+)".*\} (\d[\d.e+]*)')
_FIRST_TOKENS = re.compile(rb'\nvllm:kvferry_first_tokens_total\{.*\boutcome="(\w+)".*\} (\d[\d.e+]*)')
_LEFT_OUT = re.compile(rb'\nvllm:kvferry_feature_left_out\{.*\bfeature="(\w{1,40})"')
_TIMED = re.compile(rb"\nvllm:kvferry_timed_prefill_(tokens|seconds)_total\{.*\} (\d[\d.e+-]*)")
_PAUSED = re.compile(rb'"is_paused": ?(true|false)')
_NUM_BLOCKS = re.compile(rb'\nvllm:cache_config_info\{.*\bnum_gpu_blocks="(\d{1,9})"')
_USAGE = re.compile(rb"\nvllm:kv_cache_usage_perc\{.*\} (\d[\d.e+-]*)")
_COUNTED_RANKS = re.compile(rb'\nvllm:request_success_total\{engine="(\d{1,9})",finished_reason="stop"')
_REQUESTS = re.compile(rb'\nvllm:num_requests_(?:running|waiting)\{(?:.*\bengine="(\d{1,9})")?.*\} (\d{1,9})')
_RUNNING = re.compile(rb"\nvllm:num_requests_running\{.*\} (\d{1,9})")
_HAS_QUEUE = re.compile(rb'\nvllm:num_requests_waiting_by_reason\{.*\breason="capacity".*\} [1-9]')
_CACHE_CONFIG = re.compile(rb"\nvllm:cache_config_info\{(.*)\}")
_LABEL = re.compile(rb'(\w+)="([^"]*)"')
_BLOCK_SIZE = re.compile(rb'\nvllm:cache_config_info\{(?:.*,)?block_size="(\d+)"')


class Monitor(ProxyMonitor):
    """The router's knowledge of one instance.

    Attributes:
        connectors: The rank addresses that its recent prefill responses named. One URL may have several engines behind it.
        dp_ranks: vLLM's numbers for its data-parallel engines. Under hybrid load balancing, they need not start at 0.
        num_aborted: The requests that the engine itself has aborted, as last seen.
        first_tokens: Its hand-offs by the outcome for their first token, once its metrics have been read.
    """

    def __init__(
        self,
        client: Client,
        role: Role,
        stall_seconds: float,
        *,
        catalog: Catalog,
        clock: Clock,
        registry: Registry,
        report_stall: Callable[[str, KvferryError], None],
        running: RunningClock,
        scheduler: Scheduler,
    ) -> None:
        super().__init__(client, role, VLLM, catalog=catalog, clock=clock, registry=registry, scheduler=scheduler)
        self._report_stall = report_stall
        self._running = running
        self._scraper = Scraper(client)
        self._steps = StepReports()
        self.handoffs = HandoffHealth()
        self.keeping = Keeping(client, clock=clock, registry=registry)
        self.connectors: dict[tuple[str, ...], None] = {}
        self.dp_ranks: list[int] = []
        self.num_aborted = 0.0
        self.first_tokens: Counter[str] | None = None
        self._scraped_at = -math.inf
        self._wants_step = False
        self._requests: set[object] = set()  # The requests that are waiting only for this engine.
        self._adopted: asyncio.Task[Any] | None = None
        self._stall_seconds = stall_seconds
        self._pending_since = math.inf  # Since when the engine has had work without showing progress.
        self._next_scrape = -math.inf
        self._can_pause = True
        self._is_paused = False
        self._paused_at = -math.inf  # When it was last known to be paused.
        self._is_frozen = False  # The API server did not respond to the last check, so a canary would only delay the next.
        self._is_down = False  # The last check failed outright.
        self._max_batch_per_rank = math.inf
        self._batch_status = BatchStatus()
        self._progress: list[bytes] = []
        self._weight_reports = WeightReports()
        self._is_cold = False  # Its metrics show that it has never generated a token.
        self._warm_up = WarmUp(client.name, lambda: self._run_canary(client.key.get_headers()), stall_seconds)

    @property
    def has_report(self) -> bool:
        """Whether its connector reports its steps and its waiting requests."""
        return self._steps.has_report

    @property
    def _update_failure(self) -> str:
        """How a weight update has left the engine unusable, if one has. Even a canary could crash it then."""
        return self._weight_reports.latest.failure

    def close(self) -> None:
        if self._adopted is not None:
            self._adopted.cancel()
        self._warm_up.cancel()
        super().close()

    def note_request(self, source: str | None = None, *, request: object = None) -> None:
        """Expect progress on a request until :meth:`note_done`. Its KV comes from the prefill instance ``source``.

        A decode request counts only once it no longer waits for its prefill.
        """
        self._pending_since = min(self._pending_since, self._clock.now())
        self._requests.add(request)
        if source is not None:
            self.handoffs.note_start(source)

    def note_return(self) -> None:
        self._pending_since = max(self._pending_since, self._clock.now())

    def note_pause(self) -> None:
        self._can_pause = True
        self._is_paused = True
        self._paused_at = self._clock.now()
        super().note_pause()

    async def was_just_paused(self) -> bool:
        """Return whether a current or recent pause explains why hand-offs from or to the instance have failed."""
        if self._can_pause:
            await self._check_paused()
        return self._is_paused or self._clock.now() - self._paused_at < _PAUSE_EFFECT_SECONDS

    def note_done(self, request: object) -> None:
        self._requests.discard(request)

    def adopt(self, sending: asyncio.Task[Any]) -> bool:
        """Keep a prefill that is no longer needed as a canary, if the router lacks the key for its own. Return whether it did."""
        if not self.requires_key or (self._adopted and not self._adopted.done()):
            return False
        self._adopted = sending
        self.note_request(request=sending)
        sending.add_done_callback(self.note_done)
        return True

    def note_connector(self, addresses: tuple[str, ...]) -> None:
        self.has_other_connector = not addresses
        if addresses and addresses not in self.connectors:
            self.connectors = dict.fromkeys([*self.connectors, addresses][-_MAX_CONNECTORS:])

    async def list_models(self, headers: Mapping[str, str]) -> tuple[int, dict[str, Any]]:
        status, body = await super().list_models(headers)
        if status == 200:
            self.has_rust_frontend = any(card.get("owned_by") == "vllm-frontend-rs" for card in body["data"])
        return status, body

    async def has_aborted_since(self, num_aborted: float) -> bool:
        """Return whether the abort counter has passed an earlier value, or the server has gone. Disconnects are not counted."""
        try:
            async with running_timeout(DIAGNOSIS_SECONDS):
                _, metrics = await self.client.fetch("/metrics?name[]=vllm:request_success_total")
                if not metrics:  # With several API servers, vLLM's registry finds no metric by its name.
                    # A whole scrape is slow, and an instance with a current plug-in reports a SIGTERM before it aborts anything.
                    if Feature.PROOF in self.features and Feature.LEAVING not in self.features:
                        return False
                    _, metrics = await self.client.fetch("/metrics")
                self._read_aborts(metrics)
        except PeerUnavailableError:
            return True
        except (TimeoutError, OverloadedError):
            pass
        return self.num_aborted > num_aborted

    async def is_stopping(self, headers: Mapping[str, str]) -> bool:
        """Return whether an engine that aborted a request is shutting down, as opposed to obeying an operator.

        ``/health`` stays 200 until the engine process has exited. Until then, it rejects or ignores whatever it is sent.
        """
        if self._update_failure:
            return False
        try:
            async with running_timeout(_CANARY_SECONDS):
                if self._can_pause and (found := _PAUSED.search((await self.client.fetch("/is_paused"))[1])):
                    if found[1] == b"true":
                        self.note_pause()
                    return False
                return not await self._run_canary(headers)
        except PausedError:
            return False
        except PeerUnavailableError:
            return True
        except TimeoutError:
            # Nor does an engine respond while it loads weights, which a trainer has it do right after the pause.
            return not (self._can_pause and await self._denies_shutdown())

    async def _denies_shutdown(self) -> bool:
        """Return whether the API server has had no SIGTERM. Only a current plug-in reports one before it aborts anything."""
        with contextlib.suppress(TimeoutError, PeerUnavailableError):
            async with running_timeout(DIAGNOSIS_SECONDS):
                _, headers, _ = await self.client.fetch_with_headers("/health")
            self._read_features(headers)
            return Feature.PROOF in self.features and not self.is_leaving
        return False

    def request_step(self) -> None:
        self._wants_step = True

    async def check(self, *, follows_events: bool, follows_load: bool = False, fleet: Collection[Monitor] = ()) -> None:
        """Run one health check. Raises PeerUnavailableError if the instance is down, hung or without usable weights."""
        where = Where(peer=self.client.name)
        now = self._clock.now
        # After a failure it may restart with other settings.
        next_scrape = self._next_scrape
        self._next_scrape = -math.inf
        if self._can_pause or next_scrape == -math.inf:
            await self._check_paused()
        is_silent = self._registry.ledger.is_silent(self.client.name, now())
        is_overdue = is_silent or self._wants_step or self._count_pending_seconds() >= self._stall_seconds / 2
        self._wants_step = False
        is_frozen = self._is_frozen
        was_down = self._is_down
        self._is_frozen = False
        self._is_down = False
        if is_overdue and not (self._is_paused or is_frozen or was_down or self._update_failure):
            with contextlib.suppress(PeerUnavailableError):
                await self._send_canary()  # Before the scrape, so that a step that ends meanwhile counts.
        try:
            async with running_timeout(_CHECK_SECONDS):
                health = await self._read_health(fleet)
                if self._take_listing_turn() or health >= 300:
                    await self._check_models(health)
                if follows_events:
                    await self._follow_cache(may_have_restarted=next_scrape == -math.inf)
                # A large fleet gets its totals from the routine scrapes only.
                wants_totals = self.cache.wants_totals and not self._is_fleet_large
                has_load = self._pending_since < math.inf or self._steps.has_new_steps
                if follows_load or wants_totals or has_load or now() >= next_scrape:
                    started = now()
                    self._read_metrics(await self._scraper.scrape(self._steps.needed_metrics))
                    self._scraped_at = started
                    next_scrape = now() + _IDLE_SCRAPE_SECONDS
        except PeerUnavailableError as failure:
            self._is_down = True
            self.forget_weights()
            self.reset_at = now()
            self._scraper.reset()
            self._steps = StepReports()
            if was_down:  # A vLLM that has killed its engine on SIGTERM stops listening, but leaves its requests open forever.
                self._report_stall(self.client.name, recast(failure, StoppingError))
            raise
        except TimeoutError:
            self._is_frozen = True
            self.forget_weights()
            error = PeerUnavailableError("the health check timed out", where=where, why=f"no response in {_CHECK_SECONDS:g} s")
            if self._count_pending_seconds() >= self._stall_seconds:
                self._report_stall(self.client.name, error)
            raise error from None
        if Feature.LEAVING in self.features:
            with contextlib.suppress(HungError):  # It waits for its requests, so they must still fail over if it hangs.
                self._check_progress()
            raise StoppingError("the vLLM engine is shutting down", where=where)
        self._next_scrape = next_scrape
        self._check_weights()
        self._check_progress()
        if self._needs_warm_up():
            await self._warm_up.wait(_CANARY_SECONDS)
        else:
            self._warm_up.cancel()

    def _needs_warm_up(self) -> bool:
        records = self._registry.records
        record = records.get(self.client.name)
        if record is None or record.is_ready or self._is_paused:
            return False
        return self._is_cold and has_warm_peer(record, records.values())

    async def _read_health(self, fleet: Collection[Monitor]) -> int:
        """Apply all that ``/health`` announces, and return its status."""
        request_headers = {**self.client.key.get_headers(), REPORT_HEADER: "1"}
        status, headers, body = await self.client.fetch_with_headers("/health", request_headers)
        self._read_features(headers)
        self._max_batch_per_rank = parse_batch_size(headers.get(BATCH_SIZE_HEADER, ""))
        self._batch_status = parse_batch_status(headers.get(BATCH_STATUS_HEADER, ""))
        self._steps.read_health(body)
        announced = {"--max-num-seqs": str(self._max_batch_per_rank)} if self._max_batch_per_rank < math.inf else {}
        self.speed_settings = {**announced, **self._steps.settings}
        await self._read_weights(headers, fleet)
        return status

    async def _read_weights(self, headers: Mapping[str, str], fleet: Collection[Monitor]) -> None:
        """Apply the instance's weight status. If it is the first to show a new version, read that of its peers too.

        A trainer updates all instances at once, so they would otherwise seem incompatible until each has had its next check.
        """
        status = parse_weight_status(headers.get(WEIGHTS_HEADER, ""))
        received_at = self._clock.now()
        previous_version = self._weight_version
        if self._weight_reports.is_update(status, received_at):
            model = self.instance.models[0]
            peers = [each for each in fleet if each is not self and each._weight_version and model in each.instance.models]
            if all(peer._weight_version != status.version for peer in peers):
                responses = await asyncio.gather(*(peer._fetch_weights() for peer in peers))
                for peer, (theirs, fetched_at) in zip(peers, responses, strict=True):
                    peer._weight_reports.add(theirs, fetched_at)
                    peer._weight_reports.note_peer_update(previous_version, received_at)
                    peer._publish_weights()
        self._weight_reports.add(status, received_at)
        self._publish_weights()

    async def refresh_weights(self) -> None:
        requested_at = self._clock.now()
        try:
            async with running_timeout(_REFRESH_SECONDS):
                await self._read_health(())
                # The engine reports only between steps.
                while self._weight_reports.reported_at < requested_at:
                    await asyncio.sleep(_REFRESH_POLL_SECONDS)
                    await self._read_health(())
                await self._read_paused()
        except TimeoutError:
            raise PeerUnavailableError("the instance has not reported its weights", where=Where(peer=self.client.name)) from None
        except PeerUnavailableError:
            self.forget_weights()
            raise

    async def fetch_weight_salt(self) -> str | None:
        """Return the salt of the engine's current weights in block keys, or None if it is unknown or the engine is in a step."""
        requested_at = self._clock.now()
        status, received_at = await self._fetch_weights()
        if status.salt is None or compute_report_time(status, received_at) < requested_at:
            return None
        return extend_weights(status.salt, self.cache.withdrawal_salt)

    async def _fetch_weights(self) -> tuple[WeightStatus, float]:
        """Return the instance's weight status, and the time when it arrived."""
        status = WeightStatus(age_seconds=None)
        with contextlib.suppress(TimeoutError, KvferryError):
            async with running_timeout(DIAGNOSIS_SECONDS):
                _, headers, _ = await self.client.fetch_with_headers("/health")
            status = parse_weight_status(headers.get(WEIGHTS_HEADER, ""))
        return status, self._clock.now()

    def _publish_weights(self) -> None:
        latest = self._weight_reports.latest
        # An older report may be that of an earlier process.
        if self._weight_reports.reported_at >= self._forgot_weights_at:
            self._note_weights("" if latest.failure else latest.name)
        self._weight_version = latest.version
        self._update_setting("weight_version", self._weight_reports.pairing_version)

    def _check_weights(self) -> None:
        """Raise PeerUnavailableError if a weight update has failed, and let the requests that wait for the engine move."""
        if not self._update_failure:
            return
        self.note_return()  # It gets no canaries, so this time is no evidence of a hang.
        hint = "The instance's log names the cause. Repeat the update, or restart the instance."
        where = Where(peer=self.client.name)
        error = PeerUnavailableError("a weight update failed", where=where, why=self._update_failure, hint=hint)
        self._report_stall(self.client.name, error)
        raise error

    def _update_setting(self, name: str, value: str) -> None:
        """Record a setting that both sides of a hand-off must share. An empty value is unknown, and matches any other."""
        settings = dict(self.instance.kv_format.settings) | {name: value}
        known = tuple((key, each) for key, each in sorted(settings.items()) if each)
        self._update(kv_format=replace(self.instance.kv_format, settings=known))

    async def _check_models(self, health: int) -> None:
        listing, _ = await self.list_models(self.client.key.get_headers())
        self.requires_key = listing in (401, 403)
        if health >= 300 and listing != 200 and not self.requires_key:  # A proxy may expose only /v1.
            why = f"/health returned HTTP {health}"
            raise PeerUnavailableError("the URL is not a vLLM server", where=Where(peer=self.client.name), why=why)

    def _check_progress(self) -> None:
        """Report a stall if requests wait for an engine that is paused or hung. Raises HungError in the second case."""
        where = Where(peer=self.client.name)
        is_stalled = self._count_pending_seconds() >= self._stall_seconds
        if self._is_paused:
            if self._registry.get_load(self.client.name):
                kind = LongPauseError if is_stalled else PausedError
                self._report_stall(self.client.name, kind("the vLLM engine is paused", where=where))
            return
        # Without metrics, a canary that is queued behind a long prefill would look like a hang.
        if self._progress and is_stalled:
            why = f"it has made no progress for {self._stall_seconds:g} s"
            hint = "If one engine step can take that long, raise --stall-timeout or lower vLLM's --max-num-batched-tokens."
            error = HungError("the vLLM engine is hung", where=where, why=why, hint=hint)
            self._report_stall(self.client.name, error)
            raise error

    async def refresh_fingerprint(self) -> None:
        """Make an idle engine run a step, because its connector notices and announces new weights only then.

        Otherwise an updated instance that gets no requests because of its old fingerprint would never return to service.
        """
        is_idle = self._pending_since == math.inf and not (self._is_paused or self.requires_key or self._update_failure)
        if is_idle and self._clock.now() - self.progressed_at >= _FINGERPRINT_REFRESH_SECONDS:
            await self._send_canary()

    def _count_pending_seconds(self) -> float:
        """Return how long the router has seen no progress on the engine's work, or minus infinity if it has none."""
        return self._running.count_running(self._pending_since)

    async def _follow_cache(self, *, may_have_restarted: bool) -> None:
        """Mirror the prefix cache from the best source that the instance has."""
        num_ranks = len(self.rank_loads)
        if self._follow_feed(num_ranks):
            return
        is_outdated = self.mirror is not None and (len(self.mirror.ranks) != num_ranks or self.mirror.ranks[0].is_delayed)
        if may_have_restarted or is_outdated:
            with contextlib.suppress(PeerUnavailableError):
                self._subscribe((await self.client.fetch("/kv_event_sources"))[1])

    def _subscribe(self, sources: bytes) -> None:
        """Follow the KV events of each rank. Under hybrid load balancing, their numbers need not start at 0."""
        endpoints = []
        with contextlib.suppress(ValueError, AttributeError, LookupError, TypeError):
            by_rank = from_json(sources)
            ranks = [by_rank[rank] for rank in sorted(by_rank, key=int)]
            endpoints = [resolve_endpoint(each["endpoint"], self.client.name, each.get("topic") or "") for each in ranks]
        self._follow_events(endpoints)

    def _read_metrics(self, text: bytes) -> None:
        progress = _PROGRESS.findall(text)
        has_stepped = progress != self._progress
        if has_stepped:
            self._progress = progress
            self._note_progress(self._scraped_at)
        self._is_cold = set(map(float, _GENERATED.findall(text))) == {0.0}
        self._read_aborts(text)
        self._read_totals(text)
        self._read_first_tokens(text)
        self._read_cache_config(text)
        self.features_left_out = frozenset(name.decode() for name in _LEFT_OUT.findall(text))
        handoffs = _HANDOFFS.findall(text)
        block_size = _BLOCK_SIZE.search(text)
        num_blocks = _NUM_BLOCKS.search(text)
        usage = _USAGE.findall(text)
        cache = self.cache
        cache.num_blocks = int(num_blocks[1]) if num_blocks else 0  # vLLM reports the sum over all ranks.
        cache.usage = sum(map(float, usage)) / max(1, len(usage))
        if block_size and not len(cache):
            cache.block_tokens = int(block_size[1])
        capacity = cache.num_blocks * cache.block_tokens
        self.free_tokens = 0 if _HAS_QUEUE.search(text) else (1 - cache.usage) * capacity if capacity else math.inf
        # With several API servers, a rank has no gauges until its first step. Its counters exist from the start.
        loads = Counter({int(rank): 0 for rank in _COUNTED_RANKS.findall(text)})
        for rank, num_requests in _REQUESTS.findall(text):
            loads[int(rank or 0)] += int(num_requests)
        self.dp_ranks = sorted(loads)
        self._report_load([loads[rank] for rank in self.dp_ranks], capacity)
        self._steps.read_metrics(text, capacity)
        if self.dp_ranks:
            self._read_batch(text, loads.total(), has_stepped=has_stepped)
        else:
            self._report_announced_batch()
        # kvferry's connector needs equal block sizes. Other connectors may convert between them.
        self._update_setting("block_size", block_size[1].decode() if handoffs and block_size else "")
        received, lost = (sum(float(value) for name, value in handoffs if name == kind) for kind in (b"received", b"lost"))
        self.handoffs.set_totals(received, lost)

    def _read_batch(self, metrics: bytes, num_requests: int, *, has_stepped: bool) -> None:
        num_running = sum(map(int, _RUNNING.findall(metrics)))
        num_waiting = num_requests - num_running
        has_long_queue = num_waiting > _MAX_LOADING + _MAX_LOADING_FRACTION * num_running
        report = BatchReport(
            num_running,
            max_size=self._max_batch_per_rank * len(self.dp_ranks),
            has_queue=num_waiting > 0,
            is_full=has_long_queue or _HAS_QUEUE.search(metrics) is not None,
            has_worked=has_stepped and num_running > 0,  # A canary alone also causes a step.
            usage=self.cache.usage,
        )
        self._report_batch(report)

    def _report_batch(self, report: BatchReport) -> None:
        super()._report_batch(self._steps.extend(report))

    def _report_announced_batch(self) -> None:
        """Describe the batch of an instance without metrics from its health check."""
        status = self._batch_status
        max_size = self._max_batch_per_rank * status.num_ranks if status.num_ranks else math.inf
        self._report_batch(BatchReport(0, max_size=max_size, has_queue=status.has_queue, has_worked=status.is_working))
        if record := self._registry.records.get(self.client.name):
            record.num_ranks = max(1, status.num_ranks)

    def _read_totals(self, metrics: bytes) -> None:
        cache = self.cache
        tokens = Counter[str]()
        for source, count in _PROMPT_TOKENS.findall(metrics):
            tokens[source.decode()] += int(float(count))
        timed = _TIMED.findall(metrics)
        num_timed, seconds = (sum(float(value) for name, value in timed if name == unit) for unit in (b"tokens", b"seconds"))
        saved = {source: count for source, count in tokens.items() if source != "computed"}
        token_seconds = seconds / max(num_timed, 1)
        now = self._clock.now()
        cache.totals = PromptTotals(self.client.name, tokens.total(), saved, token_seconds, read_at=now) if tokens else None
        cache.lacks_totals = "" if tokens else "Run vLLM with this release of the connector, and without --disable-log-stats."
        cache.wants_totals = False

    def _read_first_tokens(self, metrics: bytes) -> None:
        totals = Counter[str]()
        for outcome, count in _FIRST_TOKENS.findall(metrics):
            totals[outcome.decode()] += int(float(count))
        self.first_tokens = totals or self.first_tokens  # A failed scrape is no restart.

    def _read_cache_config(self, metrics: bytes) -> None:
        config = dict(_LABEL.findall(found[1])) if (found := _CACHE_CONFIG.search(metrics)) else {}
        units = (config.get(name, b"") for name in (b"cache_hit_alignment_tokens", b"prefix_match_unit"))
        self.hit_tokens = int(next((each for each in units if each.isdigit()), 0))
        self.has_prefix_cache = config.get(b"enable_prefix_caching") != b"False"
        self.has_states = config.get(b"mamba_block_size", b"").isdigit()

    def _read_aborts(self, metrics: bytes) -> None:
        self.num_aborted = sum(map(float, _ABORTED.findall(metrics)))

    def _note_progress(self, since: float = -math.inf) -> None:
        """Restart the wait for progress. The engine has run a step at some time after ``since``."""
        self.progressed_at = self._clock.now()
        self.progressed_after = max(since, self.progressed_after)
        self._pending_since = self.progressed_at if self._requests else math.inf
        self._registry.ledger.note_progress(self.client.name, since)

    async def _check_paused(self) -> None:
        """Read whether the engine is paused. One that is too busy to respond keeps its state."""
        try:
            async with running_timeout(_PAUSE_CHECK_SECONDS):
                await self._read_paused()
        except (TimeoutError, PeerUnavailableError):
            self._registry.set_paused(self.client.name, is_paused=self._is_paused)

    async def _read_paused(self) -> None:
        """Read ``/is_paused``, which exists wherever ``/pause`` does."""
        found = _PAUSED.search((await self.client.fetch("/is_paused"))[1])
        was_paused = self._is_paused
        self._is_paused = bool(found and found[1] == b"true")
        self._can_pause = bool(found)
        if was_paused or self._is_paused:
            self._paused_at = self._clock.now()
        if was_paused and not self._is_paused:
            self._note_progress()
        self._registry.set_paused(self.client.name, is_paused=self._is_paused)

    async def _send_canary(self) -> None:
        started = self._clock.now()
        with contextlib.suppress(TimeoutError):
            async with running_timeout(_CANARY_SECONDS):
                has_run = await self._run_canary(self.client.key.get_headers())
            overdue = self._count_pending_seconds() - self._stall_seconds
            if has_run:
                self._note_progress(started)
            elif overdue >= _EJECTION_SECONDS or (overdue < 0 and not self._requests):
                self._pending_since = math.inf
                if self._adopted is not None:
                    self._adopted.cancel()

    async def _run_canary(self, headers: Mapping[str, str]) -> bool:
        """Request one token with the credentials in ``headers``, and return whether the engine generated it."""
        body = to_json({"model": self.instance.models[0] or None, "prompt": [0], "max_tokens": 1, "temperature": 0})
        key = {"authorization": headers["authorization"]} if "authorization" in headers else {}
        status, answer = await self.client.fetch("/v1/completions", {"content-type": "application/json", **key}, body)
        return status == 200 and find_abort("/v1/completions", answer, is_stream=False) is None
