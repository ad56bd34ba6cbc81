"""A proxied request, and the state that its attempts share."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, ClassVar, Generic, TypeVar

import msgspec

from kvferry.errors import NoWorkersError
from kvferry.router.api.bulk import offload
from kvferry.router.api.folds import Folds
from kvferry.router.backends.proxy.aborts.names import Names
from kvferry.router.backends.proxy.backend import ProxyBackend
from kvferry.router.backends.proxy.contexts import find_too_short, find_unready_longer
from kvferry.router.backends.proxy.failover.dialect import Dialect
from kvferry.router.backends.proxy.failover.recording import TextRecording
from kvferry.router.backends.proxy.marks import Mark
from kvferry.router.backends.proxy.media_references import MediaSearch
from kvferry.router.backends.proxy.miss_tracking import MissTracker
from kvferry.router.backends.proxy.monitor import ProxyMonitor
from kvferry.router.backends.proxy.native import NativeStream
from kvferry.router.backends.proxy.prefixes.homes import Conversation
from kvferry.router.backends.proxy.prefixes.prompt_fields import ignores_billing_header
from kvferry.router.backends.proxy.prefixes.routing_keys import derive_keys
from kvferry.router.backends.proxy.ranks import RANK_HEADER, RankSearch
from kvferry.router.backends.proxy.recording import Recording
from kvferry.router.backends.proxy.resume import trail as trails
from kvferry.router.backends.proxy.resume.recording import TrailRecording
from kvferry.router.backends.proxy.resume.trail import Trail
from kvferry.router.backends.proxy.stated_work import read_stated_work
from kvferry.router.backends.proxy.subjects import ProxySubject
from kvferry.router.fleet.instances import ANY_MODEL, SGLANG, Pair
from kvferry.router.misses.prompts import split
from kvferry.router.payloads.bodies import is_batch, is_set, measure_prompt
from kvferry.router.payloads.raw import outline
from kvferry.router.payloads.spliced import Outgoing
from kvferry.router.request.backend import Attempt
from kvferry.router.request.lifecycle import MAX_ATTEMPTS, Rules
from kvferry.router.request.remainder import deduct_output
from kvferry.router.request.run import Run
from kvferry.router.scheduling.policy import Demand

B = TypeVar("B", bound=ProxyBackend[Any])

COMPLETION_PATHS = ("/v1/completions", "/v1/chat/completions")
GENERATING_PATHS = (*COMPLETION_PATHS, "/v1/messages", "/v1/responses", "/generate", "/inference/v1/generate")

# A miss means recomputing the prefix, while requests that hit the cache are short. So a hit is worth several queued requests.
_HIT_WEIGHT = 4.0


@dataclass(slots=True)
class Call:
    """A client request of ``size`` bytes.

    Attributes:
        form: A multipart body to send, in which case ``body`` only names the model.
        owner: The instance that must serve the request, because it stores the response that the request refers to.
        tenant: The namespace name, to which a stored response is bound.
        retention_seconds: How long the client wants the KV store to keep the prefix, if it says so.
        folds: Takes the bulk of a large response or event, until the exchange sends it.
        audit: Set if the instances are to sketch its KV.
        names: The IDs by which it can be aborted.
        undivided: The client's body, if ``body`` is only that of one of its samples.
    """

    path: str
    headers: Mapping[str, str]
    body: Mapping[str, Any]
    size: int
    form: Outgoing | None = None
    owner: str | None = None
    method: str = "POST"
    tenant: str = ""
    retention_seconds: float | None = None
    folds: Folds | None = None
    audit: Mark | None = None
    names: Names = Names()  # noqa: RUF009 - it is immutable
    undivided: Mapping[str, Any] | None = None

    @property
    def needs_prefill(self) -> bool:
        return self.method == "POST" and not self.path.endswith(("tokenize", "/count_tokens", "/cancel", "render"))


class ProxyRequest(ABC, Generic[B]):
    """A call and the state that its attempts share. The run's output is a whole body, or batches of whole SSE events.

    Attributes:
        status: Status of the response to pass on, together with ``headers``.
        is_chunked: Whether that response has HTTP chunks, without which no event can bypass the run.
        refusal: Body of an instance's error response, to pass on if the run ends with InvalidRequestError or EngineError.
        model: The listed name of the model or adapter that it uses.
        prefill_usage: The usage that the prefill instance reported for the client's prompt, if any.
        aggregation_reason: Why the last attempt had no hand-off, if it had none.
        forward: Sends a framed HTTP chunk straight to the client, or returns False to receive it as output of the run.
        native: Lends the stream to the native relay, once the response has started.
        recording: The output so far, from which another instance can continue the request.
        response_id: On vLLM's Responses API, the ID of the response that the client is receiving.
        is_movable: Whether it may be moved off a leaving instance, if it has a trail. ``move_targets`` counts its failed moves.
        num_samples: The sequences that its engine generates for the prompt, if it is movable.
        sampler: The continuous audit, if it is on.
        misses: Explains its cache misses, if it is a client's request with one prompt.
        encoded: Fields of the call's body that are already serialized.
    """

    max_attempts = MAX_ATTEMPTS
    dialect: ClassVar[Dialect]
    recording: Recording

    def __init__(self, id_: str, call: Call, backend: B, arrived: float, deadline: float, idle_seconds: float) -> None:
        rules = Rules(deadline, self.max_attempts, backend.max_failovers)
        only = call.audit.only if call.audit else None
        self.run: Run[bytes] = Run(
            id_, self, rules, arrived=arrived, idle_seconds=idle_seconds, only=only, drivers=backend.drivers
        )
        self.call = call
        self.status = 200
        self.headers: Mapping[str, str] = {}
        self.is_stream = self.is_chunked = False
        self.refusal: bytes | None = None
        self.prefill_usage: dict[str, Any] | None = None
        self.aggregation_reason: str | None = None
        self.forward: Callable[[bytes], bool] = lambda _: False
        self.native: NativeStream | None = None
        self.recording = Recording()
        self.response_id = ""
        self.is_movable = True
        self.num_samples = 1
        self.move_targets: dict[str, int] = {}
        self.misses: MissTracker | None = None
        self.encoded: Mapping[str, msgspec.Raw] = {}
        self._ranks: Mapping[str, int] = {}  # The data-parallel rank of the latest attempt on each instance.
        self._backend = backend
        self.sampler = backend.sampler
        self.aborts = backend.aborts
        adapter = call.body.get("lora_path")  # SGLang's own routes name the adapter here.
        has_adapter = isinstance(adapter, str) and backend.engine == SGLANG and backend.registry.is_known_model(adapter)
        model = backend.resolve_model(str((adapter if has_adapter else call.body.get("model")) or ""))
        if not model and call.body:  # A call without a body, such as a monitor's GET /version, must not start an instance.
            model = backend.find_only_model_at_zero() or model
        self.model = self._model = model
        self._prefixes: list[tuple[int, float]] = []
        self._conversation: Conversation | None = None
        self._prompt_size: tuple[int, int] | None = None
        self._has_overflowed = False
        self._demand: Demand | None = None
        self._media = MediaSearch()
        self._rank_search = RankSearch()
        self.run.permit.priority = self._read_priority()
        if call.method == "POST" and only is None:
            self.run.suspicion.subject = ProxySubject(self)

    @property
    def backend(self) -> B:
        return self._backend

    @property
    def is_resumed(self) -> bool:
        """Whether attempts continue the output of earlier ones. After a failure, a request that does not stream starts over."""
        return self.recording.is_resumed and (self.is_stream or self.run.position.is_moving)

    async def prepare(self) -> Demand:
        demand = await self._find_demand()
        self._demand = demand
        too_short = find_too_short(self._backend, demand, self.call.body, has_overflowed=self._has_overflowed)
        if too_short and (self._has_overflowed or self.call.path in GENERATING_PATHS):
            demand = replace(demand, too_short=too_short)
        if self._media.is_restricted:
            lacking = self._media.find_lacking(self._backend.history, self._list_ready(side=0), self._list_ready(side=1))
            demand = replace(demand, too_short=demand.too_short | lacking)
        return self.refresh_ranks(demand)

    def refresh_ranks(self, demand: Demand) -> Demand:
        without_rank = self.find_without_rank()
        return demand if without_rank == demand.without_rank else replace(demand, without_rank=without_rank)

    def find_without_rank(self) -> frozenset[str]:
        """Return the instances that now lack a data-parallel rank which the client has named."""
        named = self._get_named_ranks()
        if self._demand is None or not any(named):
            return frozenset()
        return self._rank_search.find_lacking(self._list_monitors(), named, needs_handoff=self._demand.needs_handoff)

    def _get_named_ranks(self) -> tuple[object, object]:
        """Return the data-parallel ranks that the client has named for the prefill and the decode instance, unchecked."""
        rank = self.call.headers.get(RANK_HEADER)
        return rank, rank

    def _list_monitors(self) -> list[ProxyMonitor]:
        """Return the listed instances of the request's model, ready or not."""
        records = self._backend.registry.records
        listed = [each for name, each in self._backend.monitors.items() if name in records]
        return [each for each in listed if {self._model, ANY_MODEL}.intersection(each.instance.models)]

    def seek_media(self, name: str) -> bool:
        """Note that an instance lacks a medium that the request only names, and return whether another one may have it."""
        return self.call.owner is None and self._media.note_miss(name, self._list_ready(side=1))

    def _list_ready(self, side: int) -> list[str]:
        return self._backend.registry.list_ready(self._model, self._backend.engine, side)

    def note_served(self) -> None:
        """Remember which instances had the media that the request only names, so that the next one need not search."""
        if self._media.ids.named and self.run.progress.has_output and (pair := self.run.position.pair):
            self._record_media(self._media.ids.named, pair)

    def _record_media(self, ids: Sequence[int], pair: Pair) -> None:
        """Let all routers know which instances have the media with these hashed IDs."""
        backend = self._backend
        keys = [(key, 1.0) for key in ids]
        if backend.history:
            backend.history.record(keys, pair.key)
        if backend.scheduler.outbox is not None:
            backend.scheduler.outbox.add_route(keys, pair.key, {}, backend.clock.now())

    def seek_longer_context(self, name: str) -> bool:
        """Note that an instance has refused the request for its length, and return whether another one may accept it."""
        self._has_overflowed = True
        demand = self.run.position.demand
        if demand is None or demand.only:
            return False
        return name in find_too_short(self._backend, demand, self.call.body, has_overflowed=True)

    def raise_if_longer_context_is_unready(self) -> None:
        """Raise NoWorkersError, which clients retry, if the request is too long only until some instance is ready again."""
        if self._demand and (name := find_unready_longer(self._backend, self._demand, self.call.body)):
            what = "no ready instance has a context that is long enough for the request"
            raise NoWorkersError(what, why=f"{name} has a longer one, but is not ready", hint="Retry later, or see /ready.")

    @abstractmethod
    async def _find_demand(self) -> Demand: ...

    async def track_misses(self, tenant: str) -> None:
        """Prepare to explain the cache misses of a request that generates tokens. Raises InvalidRequestError."""
        call = self.call
        ledger = self._backend.misses
        if call.body.get("prompt_embeds") or is_batch(call.body):
            return
        is_sglang = self._backend.engine == SGLANG
        arguments = call.body, self.encoded, ledger.seed, self._drops_billing
        prompt = await offload(call.size, split, *arguments)
        self.misses = MissTracker(ledger, self.run, call.path, call.body, prompt, tenant, is_sglang=is_sglang)

    def start(self, pair: Pair) -> Attempt:
        if self._backend.history:
            self._backend.history.record(self._prefixes, pair.key)
        if self._media.ids.sent:
            self._record_media(self._media.ids.sent, pair)
        self.refusal = None
        if not self.is_resumed:
            self.prefill_usage = None
            if self._backend.max_failovers:
                self.recording = self._create_recording(pair)
        self.run.position.feedback.follow(self.recording.count_output, is_resumed=self.is_resumed)
        attempt = self._create_attempt(pair)
        if (outbox := self._backend.scheduler.outbox) is not None:
            flight = self.run.position.feedback.flight
            num_tokens = flight.num_tokens if flight else 0
            outbox.add_route(self._prefixes, pair.key, self._ranks, self._backend.clock.now(), num_tokens)
        if self.misses and not self.is_resumed:
            name = pair.prefill.name
            self.misses.dispatch(self.model, self._backend.monitors[name], pair.decode.label, self._ranks.get(name))
        return attempt

    def find_failover_obstacle(self) -> str | None:
        return self.recording.find_obstacle()

    def build_ending(self) -> bytes | None:
        return self.recording.build_ending()

    def resume(self) -> None:
        self.recording.resume()

    def list_output(self) -> list[int]:
        """Return the recorded output token IDs of a stream with one sequence."""
        return self.recording.list_output()

    def count_tokens(self) -> None:
        """Fill in the request's token counts from the recorded token IDs, for streams that report no usage."""
        if self.run.stats.prompt_tokens and not self.recording.overrides_usage:
            return
        if counts := self.recording.count_tokens():
            self.run.stats.prompt_tokens = counts.num_prompt_tokens
            self.run.stats.completion_tokens = counts.num_output_tokens

    def _read_priority(self) -> int:
        backend: ProxyBackend[ProxyMonitor] = self._backend
        for name in backend.registry.list_ready(self._model, backend.engine, side=1):
            if monitor := backend.monitors.get(name):
                return monitor.priority_rule.rank(self.call.headers, self.call.body)
        return 0

    def _create_recording(self, pair: Pair) -> Recording:
        """Choose how to record the request for a failover: by trail if its instance has kvferry's plug-in, otherwise by text."""
        call = self.call
        if pair.decode.can_resume:
            return self._create_trail_recording()
        obstacle = self.dialect.find_obstacle(call.path, outline(call.body))
        records = self._backend.registry.records
        record = records.get(pair.decode.name)
        # A last resort may have started since its last check. If it lacks the plug-in, it ignores the request for a trail.
        if record is not None and not record.is_ready:
            has_sidecar = record.instance.node is not None
            if obstacle or has_sidecar or any(each.instance.can_resume for each in records.values()):
                return self._create_trail_recording()
        return Recording(obstacle) if obstacle else TextRecording(call.body, self.dialect)

    def _create_trail_recording(self) -> Recording:
        obstacle = self._find_trail_obstacle()
        return Recording(obstacle) if obstacle else TrailRecording(Trail(self._backend.ids.draw(16)))

    def _find_trail_obstacle(self) -> str | None:
        return trails.find_obstacle(self.call.path, self.call.body)

    @abstractmethod
    def _create_attempt(self, pair: Pair) -> Attempt: ...

    @property
    def _drops_billing(self) -> bool:
        return ignores_billing_header(self._backend.engine, self.call.path, self.call.body)

    async def _hash_prompt(self, body: Mapping[str, Any]) -> None:
        """Describe the prompt in ``body`` for the routing history, unless an earlier attempt has."""
        if self._backend.history is None or self._prompt_size is not None:
            return
        encoded = self.encoded if body is self.call.body else {}
        keys = await offload(self.call.size, derive_keys, self._model, body, encoded, self._drops_billing)
        self._prefixes = keys.prefixes
        self._conversation = keys.conversation
        self._prompt_size = keys.size
        self._media.ids = keys.media_ids

    def _add_homes(self, demand: Demand, *, is_looked_up: bool = False) -> Demand:
        """Expect a conversation on its home instances if neither a lookup nor the history shows its last turn.

        A lookup covers only the opening of a prompt with media, and its home is then among the instances that cache most of that.
        """
        if is_looked_up and not demand.num_media:
            return demand
        conversation = self._conversation
        if conversation is None or conversation.is_known(demand.hit_ratios):
            return demand
        hits = dict(demand.hit_ratios)
        for side in (0, 1):
            names = self._backend.registry.list_ready(demand.model, demand.engine, side)
            ratios = {name: demand.hit_ratios.get(name, 0.0) for name in names}
            min_ratio = max(ratios.values(), default=0.0) if is_looked_up else 0.0
            home = conversation.choose_home(name for name, ratio in ratios.items() if ratio >= min_ratio)
            if home is not None and self._backend.monitors[home].has_prefix_cache:
                hits[home] = conversation.earlier_ratio
        return replace(demand, hit_ratios=hits)

    async def _estimate_hits(self) -> dict[str, float]:
        """Refresh the model lists if necessary, and return the hit ratios that the routing history predicts."""
        await self._backend.refresh_models(self._model, self.call.headers)
        hits = self._backend.history.match(self._prefixes) if self._backend.history else {}
        for name in list(hits):
            monitor = self._backend.monitors.get(name)
            # SGLang's decode instances have no prefix cache by default.
            if monitor and not (monitor.has_prefix_cache or monitor.instance.role.prefills):
                del hits[name]
        return hits

    def _drop_evicted(self, hits: Mapping[str, float]) -> dict[str, float]:
        if self._conversation is not None and self._conversation.is_known(hits):
            self._conversation = None  # The last turn may be evicted, but it is not on the home instances either.
        monitors = self._backend.monitors
        with_stores = {name for name in hits if name in monitors and monitors[name].store}
        return self._backend.scheduler.drop_evicted(hits, self._prefixes, with_stores)

    def _build_demand(self, hits: Mapping[str, float], *, aggregated: bool) -> Demand:
        engine = self._backend.engine
        owner = self.call.owner
        num_tokens, num_bytes = (self._prompt_size or measure_prompt(self.call.body)) if self.call.needs_prefill else (0, 0)
        counts = self.recording.count_tokens() if self.is_resumed else None
        if counts and counts.num_prompt_tokens:
            num_tokens = counts.num_prompt_tokens + counts.num_output_tokens
            num_bytes = 0
            # vLLM may never fetch the KV of a sequence that already has its last token, so such a request gets no hand-off.
            aggregated |= self.recording.has_finished_sequence() and engine != SGLANG
        work = read_stated_work(self.call.path, self.call.body)
        if not work.num_media:  # The scheduler shortens those hits itself, because the length of media is uncertain.
            hits = self._drop_evicted(hits)
        demand = Demand(
            self._model,
            hit_ratios=hits,
            hit_weight=_HIT_WEIGHT,
            aggregated=aggregated,
            engine=engine,
            only=owner,
            prompt_tokens=num_tokens,
            prompt_bytes=num_bytes,
            prefixes=self._prefixes,
            streams=is_set(self.call.body, "stream"),
            max_output_tokens=work.max_output_tokens,
            min_output_tokens=work.min_output_tokens,
            num_samples=work.num_samples,
            is_adapter=self._is_adapter(),
            num_media=work.num_media,
        )
        return deduct_output(demand, counts.num_output_tokens) if counts else demand

    def _is_adapter(self) -> bool:
        for monitor in self._backend.monitors.values():
            if self._model in monitor.instance.models:
                return self._model in monitor.adapter_paths
        return False
