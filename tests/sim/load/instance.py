"""What the modelled engines have in common: a waiting queue, one prefill at a time, and a decode batch of limited size."""

from __future__ import annotations

import asyncio
import math
from bisect import insort
from dataclasses import dataclass, field

import msgspec

from kvferry.common.protocol import cache_runs
from kvferry.common.protocol.rendering import RENDER_PATH
from kvferry.common.protocol.steps import StepMeter, StepTotals
from kvferry.common.protocol.trails import ACTION_HEADER, FEATURES_HEADER, Feature
from kvferry.errors import StaleGrantError
from kvferry.handoff import DataEndpoint, HandoffReport
from kvferry.keys import Fingerprint
from kvferry.layout import DType, Layout
from kvferry.node import EngineInfo, NodeInfo, WorkerInfo
from kvferry.proto.codec import api
from kvferry.sim.model.linear import build_linear_engine
from kvferry.types import NodeAddress, Path, Role
from tests.sim.load.cache import BLOCK_TOKENS, PrefixCache

CAPACITY_TOKENS = 2_000_000  # No plan fills it.
TRANSFER_SECONDS = 0.005
_LAYOUT = Layout(1, 2, 1, 8, DType.FLOAT16, BLOCK_TOKENS)
# An event carries many tokens, because each costs CPU time.
_EVENT_SECONDS = 10.0
_CHUNK_TOKENS = 2048


@dataclass(eq=False)
class Handoff:
    """The KV of one prompt. ``sender`` and ``receiver`` are jobs."""

    sender: Job | None = None
    receiver: Job | None = None
    started: asyncio.Event = field(default_factory=asyncio.Event)
    is_kept: bool = False
    is_delivered: bool = False
    has_failed: bool = False


class Job:
    """One request on one instance. Those with a lower ``order`` run first.

    Attributes:
        spares: The other instances that had room for its part of the request when it arrived.
        ready_at: Since when it has waited for nothing but this instance.
    """

    def __init__(self, instance, call, request, order):
        self.instance = instance
        self.call = call
        self.request = request
        self.client = request.client
        self.order = order
        self.salt = call.body.get("cache_salt", "")
        self.num_sequences = call.body.get("n", 1)
        self.handoff = None
        self.timer = None
        self.num_cached = 0
        self.spares = []
        self.ready_at = instance.world.now()
        self.started_at = math.inf

    def __lt__(self, other):
        return self.order < other.order

    @property
    def role(self):
        """The part of its request that it serves."""
        return "prefill" if self.handoff and self.handoff.sender is self else "decode"


def count_sequences(jobs):
    return sum(each.num_sequences for each in jobs)


class Instance:
    """One pod. A subclass adds its engine's routes, its hand-off protocol and its scheduler's rules.

    Attributes:
        jobs: Those that have not ended. ``history`` has all.
        waiting: The jobs that have no KV blocks yet, in order.
        loading: Those that have blocks for a hand-off. ``loaded`` have received it, and wait for a slot in the batch.
    """

    priority_sign = 1
    features = (Feature.RESUME, Feature.PROOF)

    def __init__(self, world, model, pod, name):
        self.world = world
        self.model = model
        self.pod = pod
        self.name = name
        self.url = f"http://{name}"
        self.is_dead = False
        self.calls = {}
        self.jobs = {}
        self.history = []
        self.waiting = []
        self.loading = []
        self.loaded = []
        self.running = []
        self.computing = None
        self._cache = PrefixCache(world.loop)
        self._prefilled = set()  # Requests with samples. On SGLang, each sample has a prefill, which hits the first one's KV.
        # The oracle requires that neither prefills nor the size of the batch slow a decode step.
        self._prefill_timing = build_linear_engine(token_seconds=1 / model.prefill_rate)
        self._decode_timing = build_linear_engine(step_seconds=model.step_seconds)
        self._meter = StepMeter()
        self._metered_at = 0.0
        self._num_decoding = 0
        self._num_context_tokens = 0
        self._active_at = 0.0
        self._features = list(self.features)
        if world.plan.has_cache_feeds:
            self._features += [Feature.RUNS, Feature.RENDER]
        fingerprint = Fingerprint(model.name, "", f"float16, vLLM's, plain, {BLOCK_TOKENS} tokens a block")
        worker = WorkerInfo(Role(pod.role), "", model.name, "", 0, _LAYOUT, fingerprint)
        engine = EngineInfo(world.plan.engine, self.url, 1, worker)
        self.node = NodeInfo(NodeAddress(name, name), f"{name}:1", DataEndpoint(name, "", ""), None, False, engine)

    def has_room(self, job):
        """Return whether the job would start here at once."""
        if self.pod.role == "prefill":
            return not self.jobs
        if self.pod.role == "both" and self.computing:
            return False
        return count_sequences(self.jobs) + job.num_sequences <= self.model.max_batch

    def serve(self, call):
        if call.path == "/v1/completions":
            self._complete(call)
        elif call.path in ("/health", "/ready"):
            call.start(200, self._describe_health())
            if report := self._describe(call.path):
                call.write(report)
            call.end()
        elif call.path == "/v1/models":
            call.respond(200, {"data": [{"id": self.model.name}]})
        elif call.path == RENDER_PATH:  # The four bytes of each token are its ID.
            call.respond(200, msgspec.msgpack.encode([each["prompt"].encode() for each in call.body]))
        elif call.path == cache_runs.PATH:
            self._cache.subscribe(call)
        elif report := self._describe(call.path):
            call.respond(200, report)
        else:
            call.respond(404, {"detail": "Not Found"})

    async def serve_sidecar(self, rpc, name):
        handoff = self.world.handoffs[name]
        if rpc is api.AWAIT_START:
            await handoff.started.wait()
            return None
        if rpc is api.DECLINE:
            self._fail_handoff(handoff)
            return None
        assert rpc is api.GET_HANDOFF
        if not handoff.is_delivered:
            raise StaleGrantError("the hand-off is unknown")
        num_tokens = handoff.sender.client.num_prompt_tokens
        ends = self.node.address, handoff.receiver.instance.node.address
        return HandoffReport(name, *ends, Path.TCP, num_tokens, 1000 * num_tokens, 1, TRANSFER_SECONDS, TRANSFER_SECONDS)

    def die(self):
        self.world.log(f"{self.name} dies")
        self.is_dead = True
        for call in list(self.calls):
            call.end("the server disconnected")
        for job in list(self.jobs):
            self._remove(job)

    def _complete(self, call):
        world = self.world
        request = world.requests.get(call.body.get("user"))
        if request is None:  # It is a router's canary.
            call.respond(200, {"choices": [{"text": "", "finish_reason": "length"}]})
            return
        if call.body["model"] != self.model.name:
            self._serve_other_model(call)
            return
        priority = self.priority_sign * call.body.get("priority", 0) if self.model.has_priorities else 0
        job = Job(self, call, request, (priority, len(self.history)))
        request.dispatched_at = min(request.dispatched_at, world.now())
        world.log(f"{request.name} reaches {self.name}, which has {len(self.jobs)} others")
        self.jobs[job] = None
        self.history.append(job)
        call.on_abort = lambda: self._abort(job)
        self._accept(job)
        job.spares = [each for each in self._list_peers(job) if each is not self and each.has_room(job)]
        self._schedule()

    def _list_peers(self, job):
        """Return the instances that could serve the same part of a job's request."""
        return self.world.list_known(self.model, job.role)

    def _abort(self, job):
        is_queued_receiver = job.handoff and job is job.handoff.receiver and job not in self.running
        if is_queued_receiver and self.pod.role == "both":  # A router may recall it, and an idle instance then recomputes it.
            job.request.max_prefills = 2
        self._remove(job)
        if job.handoff:
            self._fail_handoff(job.handoff)
        self._schedule()

    def _remove(self, job):
        del self.jobs[job]
        if job.timer:
            job.timer.cancel()
        if job is self.computing:
            self.computing = None
        elif job in self.running:
            self._resize_batch(job, -1)
        for queue in (self.running, self.loaded, self.loading, self.waiting):
            if job in queue:
                queue.remove(job)
                break
        self._active_at = self.world.now()

    def _resize_batch(self, job, sign):
        self._meter_decode_steps()
        self._num_decoding += sign * job.num_sequences
        self._num_context_tokens += sign * job.num_sequences * job.client.num_prompt_tokens

    def _time_step(self):
        return self._decode_timing.time_step(self._num_decoding, self._num_context_tokens)

    def _meter_decode_steps(self):
        """Count the steps since the last call."""
        now = self.world.now()
        seconds = self._time_step()
        num_steps = int(now / seconds) - int(self._metered_at / seconds)
        self._metered_at = now
        if num_tokens := num_steps * self._num_decoding:
            num_read = num_steps * self._num_context_tokens
            self._meter.add(StepTotals(num_steps, num_steps * seconds, num_tokens, num_read, num_tokens))

    def _meter_prefill(self, job):
        num_tokens = job.client.num_prompt_tokens - job.num_cached
        num_pairs = num_tokens * (job.num_cached + num_tokens / 2)
        # Real engines put queued prompts into one step. Timing each alone would pass their cost off as a step's fixed time.
        num_steps = min(1.0, num_tokens / _CHUNK_TOKENS) if self.waiting else 1
        self._meter.add(
            StepTotals(num_steps, self.world.now() - job.started_at, num_prompt_tokens=num_tokens, num_pairs=num_pairs)
        )

    def _set_timer(self, job, seconds, callback, *arguments):
        if job.timer:
            job.timer.cancel()
        job.timer = self.world.loop.call_later(seconds, callback, job, *arguments)

    def _start_prefill(self, job):
        self.computing = job
        self.running.append(job)
        job.started_at = self.world.now()
        num_tokens = job.client.num_prompt_tokens
        if job.request in self._prefilled:
            job.num_cached = num_tokens - 1
        else:
            job.num_cached = self._cache.count_hit(job)
            job.request.num_prefills += 1
        self._set_timer(job, self._prefill_timing.time_prefill(job.num_cached, num_tokens), self._end_prefill)

    def _end_prefill(self, job):
        self._meter_prefill(job)
        self._cache.add(job)
        if job.client.num_samples > 1:
            self._prefilled.add(job.request)
        if job.role == "prefill":
            self._remove(job)
            job.handoff.is_kept = not job.handoff.has_failed
            job.call.respond(200, self._build_output(job, "", 1) | self._describe_handoff(job))
            if receiver := job.handoff.receiver:
                receiver.ready_at = self.world.now()
                receiver.instance._load(receiver)
        else:
            self.computing = None
            self._resize_batch(job, 1)
            self._generate(job, 0, 1)
        self._schedule()

    def _load(self, job):
        """Start a job's transfer if both sides are ready for it."""
        if job.handoff.is_kept and job in self.loading:
            self._set_timer(job, TRANSFER_SECONDS, self._end_load)

    def _end_load(self, job):
        job.handoff.is_delivered = job.handoff.is_kept
        job.handoff.is_kept = False
        self.loading.remove(job)
        insort(self.loaded, job)
        self._schedule()

    def _start_decode(self, job):
        self.running.append(job)
        self._cache.add(job)
        job.started_at = self.world.now()
        self._resize_batch(job, 1)
        self._set_timer(job, self._time_step(), self._generate, 0, 1)

    def _generate(self, job, num_sent, num_tokens):
        """Send the output up to ``num_tokens``. It is the request's name, and then a dot for each token."""
        call = job.call
        request = job.request
        num_left = job.client.num_output_tokens - num_tokens
        if job.client.streams:
            self._start_response(job)
            text = ("" if num_sent else request.name) + "." * (num_tokens - num_sent)
            call.write_event(self._build_choices(job, text, None) if num_left else self._build_output(job, text, num_tokens))
        elif not num_sent:
            request.first_token_at = min(request.first_token_at, self.world.now())
        if num_left:
            num_next = min(num_left, round(_EVENT_SECONDS / self._time_step()))
            self._set_timer(job, num_next * self._time_step(), self._generate, num_tokens, num_tokens + num_next)
            return
        self._remove(job)
        if job.client.streams:
            call.write(b"data: [DONE]\n\n")
            call.end()
        else:
            call.respond(200, self._build_output(job, request.name + "." * num_tokens, num_tokens))
        self._schedule()

    def _start_response(self, job):
        if not job.call.response.status:
            job.call.start(200, {"content-type": "text/event-stream", "transfer-encoding": "chunked", ACTION_HEADER: "record"})

    def _build_output(self, job, text, num_tokens):
        usage = {"prompt_tokens": job.client.num_prompt_tokens, "completion_tokens": job.num_sequences * num_tokens}
        usage["total_tokens"] = sum(usage.values())
        return self._build_choices(job, text, "length") | {"usage": usage}

    def _build_choices(self, job, text, finish_reason):
        choices = [{"index": index, "text": text, "finish_reason": finish_reason} for index in range(job.num_sequences)]
        return {"id": job.request.name, "created": 0, "choices": choices}

    def _describe_health(self):
        return {FEATURES_HEADER: ",".join(self._features)}

    def _measure_progress(self):
        """Return a number that grows with each step, as the engine's token counters do."""
        active_at = self.world.now() if self.running else self._active_at
        return int(active_at / self.model.step_seconds)

    def _count_used_tokens(self):
        return sum(job.client.num_prompt_tokens for job in self.running + self.loaded + self.loading)
