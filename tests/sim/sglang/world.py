"""Runs plans on one pair, as its router and its operator, and checks their outcome.

Safety: no step reads wrong KV, every token is right, and SGLang's own checks for leaked pages hold. Liveness: every request
ends on both sides, and the pair becomes idle and works again. Usefulness: a request that no fault touches succeeds.
Each token is reported with the weights of its step, and a resumed request continues only the computation that its trail names.
"""

import asyncio
import random
import threading
import time
from array import array
from collections import Counter
from contextlib import AsyncExitStack, ExitStack
from itertools import count

import msgspec
from sglang.srt.managers import io_struct as io
from sglang.srt.sampling.sampling_params import SamplingParams

from kvferry.common.options import parse
from kvferry.common.protocol.audits import Action
from kvferry.common.protocol.trails import Computation, Offer, Output
from kvferry.config import DaemonConfig
from kvferry.kvstore.daemon.main import serve
from kvferry.workers.sglang.compat import moves
from kvferry.workers.sglang.constants import EARLIER_OUTPUT, MOVE, OFFER
from kvferry.workers.sglang.request.tracker import TRAIL_KEY, ComputationReport
from tests.sglang.support.servers import build_hicache_arguments
from tests.sim.sglang import audits
from tests.sim.sglang.instances import Instance
from tests.sim.sglang.model import continue_prompt
from tests.sim.sglang.plan import CROWDING_TOKENS, DECODE, FREEZES, PREFILL, SIDES, Plan, Request, add_stalled_request
from tests.support.supervision import raising_loop_errors

_BOOTSTRAP_PORT = 19000  # Below the ports of the test servers, which may share the network namespace.
_RENDEZVOUS_PORTS = {PREFILL: 19001, DECODE: 19002}  # Instances that start together could draw the same free port.
_LIVENESS_SECONDS = 120
_FREEZE_SECONDS = 5  # A longer freeze can make a test pattern time out, which suspends its path.
_ROUTER_TICKS = 30  # A router aborts a request this long after one side has failed it or turned out not to have it.
_PROBE = Request((1, 2, 3), 2, dict.fromkeys(SIDES, 0), {})


class Sidecar:
    def __init__(self, path, loop, has_store):
        flags = [f"--socket-dir={path}", "--pool-bytes=1MiB", "--grow-pool", "--verify=full", "--log-level=error"]
        flags += ["--store-bytes=16MiB"] * has_store
        self._config = parse(DaemonConfig, flags, {}, prog="daemon")
        self._loop = loop
        self._stack = AsyncExitStack()

    def restart(self):
        async def restart():
            await self._stack.aclose()
            await self._stack.enter_async_context(serve(self._config))

        asyncio.run_coroutine_threadsafe(restart(), self._loop).result()


class Flight:
    """A request in a run. ``ends`` has each side's finish reason, and ``aborts`` the tick at which each is told to abort."""

    def __init__(self, room, request, resumption=None):
        self.name = f"r{room}."
        self.room = room
        self.request = request
        self.tokens = []
        self.ends = {}
        self.aborts = dict(request.aborts)
        self.report = ComputationReport()
        self.reports = {}  # By the length of the output that each describes.
        self.versions = {}  # Likewise, the weight version that each step really had.
        self.earlier = None
        self.num_earlier = 0
        self.obstacle = None
        self.original = None  # the flight that it continues
        self.resumption = resumption
        self.is_ordered = False
        self.may_fail = bool(request.aborts)
        if len(request.arrivals) == 1 and not resumption:
            self.may_fail = True
            self.aborts = {side: tick + _ROUTER_TICKS for side, tick in request.arrivals.items()} | self.aborts

    @property
    def has_failed(self):
        return any(reason["type"] == "abort" for reason in self.ends.values())

    def check_computation(self):
        """Yield what is wrong with the request's reports, or with its refusal."""
        for length, report in self.reports.items():
            if length in self.versions and report.weights.split()[-1] != self.versions[length]:
                yield f"{self.name} reports the wrong weights for token {length}"
            if len({version for each, version in self.versions.items() if each <= length}) > 1 and not report.has_stale_kv:
                yield f"{self.name} hides its stale KV at token {length}"
        if self.obstacle and self.tokens:
            yield f"{self.name} goes on despite the obstacle {self.obstacle}"
        if self.obstacle not in (None, "withdrawal") and self.report.difference not in (self.obstacle, "weights"):
            yield f"{self.name} is not refused by name: {self.ends}"
        if self.earlier and len(self.tokens) > self.num_earlier:
            if min(self.reports) <= self.num_earlier:
                yield f"{self.name} has output before its next token"
            if self.versions[self.num_earlier + 1] != self.earlier.weights.split()[-1]:
                yield f"{self.name} continues with other weights"

    def build_input(self, *, is_audited=False):
        sampling = SamplingParams(max_new_tokens=self.request.num_tokens, temperature=0, ignore_eos=True)
        sampling.normalize(None)
        sampling.custom_params = {TRAIL_KEY: msgspec.json.encode(self.earlier).decode(), **(self.resumption or {})}
        if is_audited:
            sampling.custom_params |= audits.build_order(Action.SKETCH, self)
        return io.TokenizedGenerateReqInput(
            **dict.fromkeys(("input_text", "input_embeds", "mm_inputs", "token_type_ids", "token_ids_logprob")),
            bootstrap_host="127.0.0.1",
            bootstrap_port=_BOOTSTRAP_PORT,
            bootstrap_room=self.room,
            return_logprob=False,
            logprob_start_len=-1,
            top_logprobs_num=0,
            stream=True,
            rid=self.name,
            input_ids=array("q", self.request.prompt),
            sampling_params=sampling,
        )


def _is_paused(plan, side, tick):
    ticks = [each[0] for each in plan.events if each[1:] in (("pause", side), ("continue", side))]
    return bool(ticks) and min(ticks) <= tick <= max(ticks)


def _build_computation(report, obstacle):
    return Computation(
        weights="other weights" if obstacle == "weights" else report.weights,
        adapter="another adapter" if obstacle == "adapter" else report.adapter,
        max_tokens=report.max_tokens + (obstacle == "context length"),
        has_stale_kv=report.has_stale_kv,
    )


class World(ExitStack):
    """``counts`` has how often each outcome has occurred, and ``trace`` the events of the latest run."""

    def __init__(self, family, directory, features_off):
        super().__init__()
        self.counts = Counter()
        self.trace = []
        self._rooms = count(1)
        self._instances = {}
        self._has_decode_stages = "--pp-size" in family.decode
        # SGLang's decode stages deadlock in a flush: the first waits for their vote, and the next for its queue consensus.
        self._unflushed = DECODE if self._has_decode_stages else None
        self._is_direct = family.device_path != "staged"
        self._holds_first_token = "first_decode" in family.decode or "first_token" in features_off[DECODE]
        self._has_reports = "failover" not in features_off[DECODE]
        self._can_move = self._has_reports and "moves_with_kv" not in features_off[DECODE]
        self._can_audit = "index_head_dim" not in family.both  # The symbolic model does not write an indexer's real layout.
        self._can_audit &= not any("audits" in each for each in features_off.values())
        model = family.write_model(directory / "model")
        for side in SIDES:
            flags = [
                f"--model-path={model}",
                f"--disaggregation-mode={side}",
                f"--disaggregation-bootstrap-port={_BOOTSTRAP_PORT}",
                f"--nccl-port={_RENDEZVOUS_PORTS[side]}",
            ]
            environment = {
                "KVFERRY_SOCKET_DIR": str(directory / side),
                "KVFERRY_DEVICE_PATH": family.device_path,
                "KVFERRY_STAGING_BYTES": "1MiB" if "--page-size=64" in family.both else "256KiB",
                "KVFERRY_AUDIT_KEY": audits.KEY,
                "KVFERRY_FEATURES": ",-".join(["all", *features_off[side]]),
                "UCX_TLS": "tcp",
                "UCX_NET_DEVICES": "lo",
                "SGLANG_CPU_OMP_THREADS_BIND": "0|0|0|0",
            }
            flags += f"{family.both} {getattr(family, side)}".split()
            if family.has_store and side == PREFILL:
                flags += build_hicache_arguments(directory / side, prefetch_threshold=16)
            self._instances[side] = Instance(flags, environment, directory / f"{side}.log")
            self.callback(self._instances[side].kill)
        self._loop_errors = []
        self.enter_context(raising_loop_errors(lambda name, error: self._loop_errors.append(f"{name} raised {error!r}")))
        loop = asyncio.new_event_loop()
        threading.Thread(target=loop.run_forever, daemon=True).start()
        self._sidecars = {side: Sidecar(directory / side, loop, family.has_store) for side in SIDES}
        for sidecar in self._sidecars.values():
            sidecar.restart()
        self._needs_recovery = True
        self._has_long_freeze = False
        self._frozen_at = 0.0

    def run(self, plan):
        """Return what the plan violates."""
        try:
            violations = self._recover() if self._needs_recovery else []
            flights, found = self._play(add_stalled_request(plan) if self._is_direct else plan)
            if self._is_audited(plan) and not found:
                has_restart = any(operation == "restart" for _, operation, _ in plan.events)
                may_have_gaps = self._was_short or self._was_updated or has_restart
                found += audits.check_audits(self._instances, flights, self.counts, may_have_gaps=may_have_gaps)
        except AssertionError as error:
            return [str(error)]
        self._needs_recovery = self._has_long_freeze or any(operation == "restart" for _, operation, _ in plan.events)
        self._has_long_freeze = False
        is_healthy = not self._needs_recovery and plan.versions[PREFILL] == plan.versions[DECODE]
        for flight in flights:
            if self._has_reports:
                found += flight.check_computation()
            flight.may_fail |= bool(flight.resumption) and self._was_short  # A shortage of memory ends offers.
            if self._has_decode_stages and self._was_short:
                # SGLang retracts only within a microbatch, and aborts its last request if the others hold the memory.
                flight.may_fail |= "Out of memory even after retracting" in str(flight.ends.get(DECODE))
            if flight.report.difference == "room":
                self.counts["no room"] += 1
                # Three crowding requests fit into every family's pool and batch. The margin covers partial pages.
                num_tokens = sum(len(each.request.prompt) + each.request.num_tokens + 64 for each in flights)
                flight.may_fail |= num_tokens > 3 * CROWDING_TOKENS
            if flight.tokens and 1 not in flight.reports and not (flight.resumption or self._holds_first_token):
                found.append(f"the first token of {flight.name} waits for the second")
            request = flight.request
            tokens = continue_prompt(request.prompt, plan.versions[DECODE])[0][len(request.prompt) :][: request.num_tokens]
            if flight.tokens != (tokens[: len(flight.tokens)] if flight.has_failed or DECODE not in flight.ends else tokens):
                found.append(f"{flight.name} has the wrong output {flight.tokens}")
            if flight.has_failed and is_healthy and not flight.may_fail:
                found.append(f"{flight.name} failed without a fault: {flight.ends}")
            self.counts["failed" if flight.has_failed else "moved" if flight.resumption else "served"] += 1
        return violations + found + self._loop_errors

    def _is_audited(self, plan):
        return self._can_audit and plan.seed % 2 == 0 and plan.requests != [_PROBE]

    def _recover(self):
        """Repeat a request until it succeeds. Ranks must first attach to their sidecars, and publish their addresses."""
        plan = Plan(0, dict.fromkeys(SIDES, "1"), dict.fromkeys(SIDES, 1), [_PROBE], [])
        deadline = None
        while True:
            [flight], violations = self._play(plan)
            deadline = deadline or time.monotonic() + _LIVENESS_SECONDS
            if violations or not flight.has_failed:
                return violations
            if time.monotonic() > deadline:
                return [f"the pair does not recover: {flight.ends}"]
            time.sleep(0.1)

    def _reset(self, side, version):
        """Give an idle instance an empty cache and the weights ``version``. SGLang flushes only if it holds no request."""
        inputs = [io.UpdateWeightVersionReqInput(new_version=version, abort_all_requests=False), io.FlushCacheReqInput()]
        if side == self._unflushed:
            self._instances[side].step(inputs[:1])
            return
        deadline = time.monotonic() + _LIVENESS_SECONDS
        while True:
            results = [reason["type"] for name, _, reason in self._instances[side].step(inputs)[0] if name == "flush"]
            if any(results):
                return
            inputs = [io.FlushCacheReqInput()] * len(results)
            assert time.monotonic() < deadline, f"{side} still holds requests"

    def _play(self, plan):
        self._was_short = False
        self._was_updated = False
        self._withdrawals = []
        for side in SIDES:
            self._reset(side, plan.versions[side])
        flights = {flight.name: flight for flight in (Flight(next(self._rooms), each) for each in plan.requests)}
        rng = random.Random(plan.seed)
        self.trace = []
        inputs = {side: [] for side in SIDES}
        idle = set()
        deadline = time.monotonic() + _LIVENESS_SECONDS
        last_tick = max([0, *(each[0] for each in plan.events)])
        violations = []
        for tick in count():
            unfinished = [each for each in flights.values() if each.ends.keys() != each.request.arrivals.keys()]
            if tick > last_tick and not unfinished and len(idle) == 2 and not any(inputs.values()):
                break
            if time.monotonic() > deadline:
                violations.append(f"not everything ends: {[(each.name, each.ends) for each in unfinished]}, idle: {idle}")
                break
            for side in SIDES:
                inputs[side] += self._list_inputs(plan, unfinished, side, tick)
                if rng.random() < plan.speeds[side]:
                    outputs, is_idle = self._instances[side].step(inputs[side])
                    self.trace += [f"{tick} {side} gets {type(each).__name__} {each.rid or ''}" for each in inputs[side]]
                    inputs[side] = []
                    idle = idle | {side} if is_idle else idle - {side}
                    self._take_outputs(flights, outputs, side, tick)
                while not (reported := self._instances[side].violations).empty():
                    violations.append(f"{side}: {reported.get()}")
        return list(flights.values()), violations

    def _list_inputs(self, plan, flights, side, tick):
        while side == DECODE and self._withdrawals:
            yield io.AbortReq(rid=self._withdrawals.pop(), abort_message=moves._MARK)
        for flight in flights:
            if flight.request.arrivals.get(side) == tick:
                yield flight.build_input(is_audited=self._is_audited(plan))
            update_after = flight.request.update_after
            if side == DECODE and update_after and len(flight.tokens) >= update_after and not self._was_updated:
                self._was_updated = True
                self.counts["update"] += 1
                for each in flights:  # Those before it in the list can fail in this very step.
                    each.may_fail |= not each.tokens
                yield io.UpdateWeightVersionReqInput(new_version=f"{plan.versions[side]}+1", abort_all_requests=False)
            flight.may_fail |= self._was_updated and not flight.tokens  # Its KV is that of other weights.
            if flight.aborts.get(side) == tick:
                yield io.AbortReq(rid=flight.name)
            if (
                side == DECODE
                and self._can_move
                and (move := flight.request.move)
                and len(flight.tokens) >= move.num_tokens
                and not flight.is_ordered
            ):
                flight.is_ordered = True
                yield io.AbortReq(rid=f"move-{flight.name}", abort_message=moves._MARK + flight.name)
        for operation in (each[1] for each in plan.events if each[::2] == (tick, side)):
            self.counts[operation] += 1
            if operation == "restart":
                self._sidecars[side].restart()
            elif operation in FREEZES:
                self._instances[side].frozen_from.value = 1 + FREEZES.index(operation)
                self._frozen_at = time.monotonic()
            elif operation == "thaw":
                self._instances[side].frozen_from.value = 0
                self._has_long_freeze = time.monotonic() - self._frozen_at > _FREEZE_SECONDS
            elif operation == "pause":
                yield io.PauseGenerationReqInput(mode="in_place")
            elif operation == "continue":
                yield io.ContinueGenerationReqInput()
            elif side != self._unflushed:
                if _is_paused(plan, side, tick):  # Hand-offs give way, and no router or prefill server repeats them here.
                    self.counts["flush during a pause"] += 1
                    for flight in flights:
                        flight.may_fail |= flight.request.arrivals.get(side, tick + 1) <= tick
                yield io.FlushCacheReqInput()

    def _move(self, flights, text, tick):
        """Start a request that continues an offered one. No prefill instance gets it, so it cannot hide a failure."""
        offer = msgspec.json.decode(text, type=Offer)
        old = flights[offer.name.removeprefix("move-")]
        if not offer.addresses:
            assert self._has_decode_stages or self._was_short or DECODE in old.ends, f"{old.name} is not offered"
            return
        move = old.request.move
        # A trail ends with a whole output. That has two tokens if the instance holds back the first one.
        num_earlier = min(length for length in old.reports if length >= len(old.tokens) - move.num_behind)
        earlier = msgspec.json.encode(Output(old.tokens[:num_earlier])).decode()
        request = old.request._replace(arrivals={DECODE: tick + 3}, aborts={}, move=None)
        new = Flight(next(self._rooms), request, {EARLIER_OUTPUT: earlier, OFFER: text, MOVE: "true"})
        flights[new.name] = new
        new.may_fail = offer.is_suspended and num_earlier < len(old.tokens)
        new.num_earlier = num_earlier
        new.earlier = _build_computation(old.reports[new.num_earlier], move.obstacle)
        new.original = old
        new.obstacle = move.obstacle
        if move.obstacle:
            self.counts[move.obstacle] += 1
            new.may_fail = True
            if move.obstacle == "withdrawal":
                self._withdrawals.append(offer.name)
        elif move.aborts_original:
            old.aborts[DECODE] = tick + 1
            old.may_fail = True

    def _take_outputs(self, flights, outputs, side, tick):
        for name, tokens, reason in outputs:
            self.trace.append(f"{tick} {side} reports {name} {tokens} {reason or ''}")
            if name == "offer":
                self._move(flights, reason, tick)
            if name in ("store hit", "memory shortage", "early prefix", "early loaded prefix"):
                self.counts[name] += 1
                self._was_short |= name == "memory shortage"
            if name == "report" and side == DECODE and tokens in flights:
                flights[tokens].report = msgspec.json.decode(reason, type=ComputationReport)
            if name == "step" and tokens in flights:
                flights[tokens].versions.update([reason])
            if (flight := flights.get(name)) is None or side in flight.ends:
                continue
            if side == DECODE and not (reason and reason["type"] == "abort"):
                flight.tokens += tokens
                flight.reports.setdefault(len(flight.tokens), flight.report)
            if reason is not None:
                flight.ends[side] = reason
            if flight.has_failed and flight.resumption:
                self._withdrawals.append(msgspec.json.decode(flight.resumption[OFFER], type=Offer).name)
            if flight.has_failed:
                for other, arrival in flight.request.arrivals.items():
                    flight.aborts.setdefault(other, max(tick, arrival) + _ROUTER_TICKS)
