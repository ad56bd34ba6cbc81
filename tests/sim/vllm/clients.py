"""Conversations, and the router that splits their requests between the engines."""

import asyncio
import copy
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import count

from vllm import SamplingParams
from vllm.lora.request import LoRARequest
from vllm.v1.request import Request

from kvferry.common.protocol.trails import AFTER_SAMPLE
from kvferry.errors import KvferryError
from kvferry.proto.codec import api, rpc
from kvferry.workers.vllm.resume.messages import ModelOrder, encode, take_report
from kvferry.workers.vllm.resume.scheduler import PARAM
from tests.sim.data_net import Violation
from tests.sim.vllm.caches import find_adapter
from tests.sim.vllm.first_tokens import SplitJob
from tests.sim.vllm.model import VOCAB_SIZE, generate, hash_text
from tests.sim.vllm.plan import ADAPTERS, MAX_UNITS

# Most of these last only for a step or two, so a client that leaves at a random time would seldom hit them.
_STATES = (
    "WAITING",
    "WAITING_FOR_REMOTE_KVS",
    "RUNNING",
    "RESUMED_PREEMPTED",
    "RESUMED_WAITING_FOR_REMOTE_KVS",
    "RESUMED_RUNNING",
)


@dataclass(frozen=True)
class Job:
    """What a client asks for. With a ``stop`` of "string" or "token", that ends the response after ``num_tokens`` tokens.

    If it resumes a stream, the client already has the ``earlier`` ones of those tokens.
    """

    prompt: list
    num_tokens: int
    stop: str = ""
    salt: str | None = None
    adapter: str | None = None
    has_logprobs: bool = False
    priority: int = 0
    earlier: tuple = ()
    order: ModelOrder | None = None
    sampling: dict = field(default_factory=dict)  # further fields of its SamplingParams

    def list_stop_tokens(self):
        return generate(self.prompt, self.num_tokens)[-1:] if self.stop == "token" else None


@dataclass
class Response:
    name: str
    done: asyncio.Future
    tokens: list = field(default_factory=list)
    params: dict | None = None
    is_aborted: bool = False
    reports: list = field(default_factory=list)  # the scheduler's report for each new token, if the job has an order
    difference: str = ""


class Clients:
    def __init__(self, world):
        self._world = world
        self._numbers = count()
        self._num_concurrent = 0
        self._source = None  # the latest kv_transfer_params of the prefill instance
        random = world.make_random("prefixes")
        unit = world.unit_tokens
        self._prefixes = [self.draw_tokens(random, 5 * unit) for _ in range(2)]

    @staticmethod
    def draw_tokens(random, count):
        return random.choices(range(VOCAB_SIZE), k=count)

    def draw_length(self, random, max_units):
        """Return a length that is usually at a block boundary or next to one."""
        unit = self._world.unit_tokens
        return max(1, random.randint(0, max_units) * unit + random.choice((-1, 0, 0, 1, 1, 2, random.randrange(unit))))

    async def converse(self, random):
        """Send a few turns, each of which continues, repeats or shortens the previous one."""
        world = self._world
        traffic = self._world.plan.traffic
        unit = self._world.unit_tokens
        await asyncio.sleep(random.random() * world.plan.arrival_seconds)
        length = self.draw_length(random, 5)
        prompt = random.choice(self._prefixes)[: random.choice((length, length, self.draw_length(random, 4)))]
        prompt = (prompt + self.draw_tokens(random, length))[:length]
        salt = random.choice(("a", "b")) if random.random() < traffic.salted else None
        adapter = random.choice((None, *ADAPTERS)) if world.plan.has_adapters else None
        variations = world.make_random(f"variations {prompt[-1]} {length}")
        for _ in range(random.randint(1, 3)):
            to_boundary = -len(prompt) % unit
            num_tokens = random.choice((1, 2, 3, to_boundary + random.randint(1, 3) if to_boundary < 16 else 4))
            stop = "string" if random.random() < traffic.stop_string else "token" if random.random() < traffic.stop_token else ""
            job = Job(prompt, num_tokens, stop, salt, adapter, random.random() < traffic.prompt_logprobs / 3, random.randrange(3))
            output = await self._route_with_interruptions(job, random, traffic)
            await asyncio.sleep(random.choice((0, 0.01, 0.1)))
            longer = prompt + output + self.draw_tokens(random, self.draw_length(random, 0))
            prompt = random.choice((longer, longer, prompt, prompt[: self.draw_length(random, 4)]))[: (MAX_UNITS - 2) * unit]
            # The same tokens need other keys behind another start, or for another tenant.
            if variations.random() < 0.1:
                prompt = self.draw_tokens(variations, 1) + prompt[1:]
            elif variations.random() < 0.15:
                salt = "b" if salt == "a" else "a"

    async def _route_with_interruptions(self, job, random, traffic):
        """Cut a stream any number of times. It then fails over, or moves with its KV to the other engine."""
        engines = self._world.engines[0], self._world.engines[-1]
        can_move = engines[0].spec.config == engines[1].spec.config
        while traffic.interrupted and len(job.earlier) + 1 < job.num_tokens and random.random() < traffic.interrupted:
            cut = random.randrange(len(job.earlier) + 1, job.num_tokens)
            if len(tokens := await self.route(replace(job, num_tokens=cut, stop="string"), random, traffic, engines)) < cut:
                return tokens
            job = replace(job, earlier=tuple(tokens), has_logprobs=False)
            traffic = replace(traffic, concurrent_dispatch=0.0)
            engines = engines[::-1] if can_move and random.random() < 0.5 else engines
        return await self.route(job, random, traffic, engines)

    async def route(self, job, random, traffic, engines=None):
        """Serve a job, check its hand-off, and return the tokens that its client receives."""
        world = self._world
        name = f"r{next(self._numbers)}"
        sent = []
        prefill, decode = engines or (world.engines[0], world.engines[-1])
        num_samples = 2 if random.random() < traffic.several_samples / 2 else 1
        has_left = []
        later = None

        def leave():
            has_left.append(True)
            for engine, response in sent:
                self._abort(engine, response)

        async def send(engine, side, job, params, later_params=None, num_samples=num_samples):
            names = [f"{name}{side}"] if num_samples == 1 else [f"{index}_{name}{side}" for index in range(num_samples)]
            samples = zip(names, (params, later_params or params), strict=False)
            responses = [] if has_left else [self.send(engine, each, job, own) for each, own in samples]
            sent.extend((engine, response) for response in responses)
            finished = [await each for each in asyncio.as_completed([response.done for response in responses])]
            if not finished or any(response.is_aborted for response in finished):
                leave()
                return None
            return replace(responses[0], params=finished[-1].params)

        if random.random() < traffic.aborted:
            if random.random() < 0.3:
                world.loop.call_later(random.random() * random.choice((0.01, 0.05, 0.2)), leave)
            else:
                states = random.choices(_STATES, (1, 1, 1, 1, 4, 1), k=2)
                world.watch(lambda: any(engine.get_state(each.name) in states for engine, each in sent), leave)
        if prefill is decode or random.random() < traffic.local / 2:
            response = await send(random.choice(world.engines), "", job, None)
            return response.tokens if response else []
        split = SplitJob(world, name, job)
        first_job = split.prefill
        job = split.decode
        # Like the router, leave half of the decode instance's cache to the prompts whose prefill has finished.
        may_overlap = self._source and world.plan.sibling != "NixlStandIn" and self._num_concurrent < decode.spec.room // 1.5
        if is_concurrent := bool(may_overlap) and random.random() < traffic.concurrent_dispatch:
            params = self._source | {"transfer_id": name}
            self._num_concurrent = self._num_concurrent + 1
            first, response = await asyncio.gather(
                send(prefill, "p", first_job, {"do_remote_decode": True, "transfer_id": name}), send(decode, "d", job, params)
            )
            self._num_concurrent -= 1
        elif job.earlier and num_samples > 1:  # Each sample moves with a hand-off of its own.
            first, later = await asyncio.gather(
                *(send(prefill, side, first_job, {"do_remote_decode": True}, num_samples=1) for side in "pq")
            )
            params = first and first.params
            later_params = later and later.params
            sent_at = world.loop.time()
            response = await send(decode, "d", job, copy.deepcopy(params), {**copy.deepcopy(later_params or {}), AFTER_SAMPLE: 0})
            if has_left:
                await self._decline(later_params)
        else:
            first = await send(prefill, "p", first_job, {"do_remote_decode": True})
            params = first and first.params
            await asyncio.sleep(random.random() * random.choice((0.001, 0.02)))
            sent_at = world.loop.time()
            response = await send(decode, "d", job, copy.deepcopy(params))
        if first and first.params and first.params["do_remote_prefill"] and not job.earlier:
            self._source = first.params
        if has_left:
            await self._decline(params)
            return []
        split.check_safety(prefill, decode, first, response)
        # A reader meets a preempted prefill's offer if it arrives early, or before the sidecar has read the rank's messages.
        may_be_early = is_concurrent or world.faults.sidecar_stalls or sent_at - prefill.last_starts[first.name] < 0.01
        is_withdrawn = may_be_early and prefill.num_starts[first.name] > 1
        if (
            not job.has_logprobs
            and (world.is_probing or world.plan.sibling != "OtherStore")
            and world.plan.sibling != "NixlStandIn"
        ):
            self._check_handoff(prefill, decode, job, response, is_withdrawn=is_withdrawn)
            split.check_usefulness(decode, response)
            if later:
                is_withdrawn = prefill.num_starts[later.name] > 1
                self._check_handoff(prefill, decode, job, replace(response, name=f"1_{name}d"), is_withdrawn=is_withdrawn)
        return response.tokens

    def send(self, engine, name, job, params=None):
        """Submit one request as vLLM's API server does, and check its tokens."""
        world = self._world
        expected = generate(job.prompt, job.num_tokens)
        response = Response(name, world.loop.create_future(), [*job.earlier])
        if job.earlier:
            params = {**(params or {}), PARAM: [*job.earlier]}
        sampling = SamplingParams(
            max_tokens=job.num_tokens + 8 * bool(job.stop),
            prompt_logprobs=1 if job.has_logprobs else None,
            extra_args=params and {"kv_transfer_params": params},
            **{"stop_token_ids": job.list_stop_tokens()} | job.sampling,
        )
        if job.order is not None:
            sampling.extra_args = (sampling.extra_args or {}) | encode(job.order)
        number = job.adapter and 1 + (ADAPTERS.index(job.adapter) + world.engines.index(engine)) % len(ADAPTERS)
        adapter = job.adapter and LoRARequest(f"adapter{number}", number, find_adapter(job.adapter))
        fields = {"lora_request": adapter, "cache_salt": job.salt, "priority": job.priority, "arrival_time": world.loop.time()}
        request = Request(name, list(job.prompt), sampling, None, block_hasher=engine.core.request_block_hasher, **fields)
        world.inputs[name] = hash_text(job.salt, job.adapter)

        def on_output(output):
            if response.done.done():
                return
            if report := take_report(output) or next(reversed(response.reports), None):
                response.reports += [report] * len(output.new_token_ids)
                response.difference = report.difference
            response.tokens += output.new_token_ids
            response.params = copy.deepcopy(output.kv_transfer_params)
            reason = None if output.finish_reason is None else str(output.finish_reason)
            response.is_aborted = reason == "abort"
            if reason == "error":
                Violation(f"{name} fails")
            if job.stop == "string" and len(response.tokens) >= len(expected):  # The API server aborts such a request.
                del response.tokens[len(expected) :]
                world.loop.call_later(world.control.latency(), engine.abort, name)
            elif reason is None:
                return
            is_prefill = (params or {}).get("do_remote_decode")  # Its prompt may be shortened.
            if not (response.is_aborted or is_prefill or response.tokens == expected[: len(response.tokens)]):
                Violation(f"{name} gets wrong tokens")
            response.done.set_result(response)

        world.log(f"send {name}: {len(job.prompt)} tokens, {replace(job, prompt=job.prompt[:1])}")
        engine.submit(request, on_output)
        return response

    @staticmethod
    def _abort(engine, response):
        if not response.done.done():
            response.is_aborted = True
            response.done.set_result(response)
            engine.abort(response.name)

    async def _decline(self, params):
        if params and params.get("do_remote_prefill") and self._world.plan.sibling != "NixlStandIn":
            name = params.get("transfer_id", params["remote_request_id"])
            address = f"{params['remote_host']}:1"
            with suppress(KvferryError):
                await rpc.call(rpc.connect(address), api.DECLINE, name, 5.0, address)

    def _check_handoff(self, prefill, decode, job, response, *, is_withdrawn):
        """Without faults, the decode instance computes only the prompt's last tokens, or logs that its prefill was preempted."""
        world = self._world
        if world.faults.can_fail_handoffs:
            return
        causes = [warning for warning in world.warnings if f"request={response.name} " in warning]
        if decode.spec.has_checksums and not prefill.spec.has_checksums and causes and "sent no KV checksums" in causes[0]:
            return
        # vLLM's checksums include the padding, so it cannot verify a load of only the last block, with any connector.
        if decode.spec.has_checksums and prefill.has_padded_prefill and not causes:
            return
        # A kv_producer keeps no staging slots for receiving. Routers move requests only to decode instances.
        if decode.spec.role == "kv_producer" and causes and "staging pool is full" in causes[0]:
            return
        if is_withdrawn and causes and ("aborted or was preempted" in causes[0] or "withdrew it" in causes[0]):
            return
        if response.name in decode.adopted and not decode.num_starts[response.name]:  # That token has ended it.
            return
        num_computed = len(job.prompt) + len(job.earlier) - decode.first_starts[response.name]
        if response.name in decode.adopted and num_computed:
            Violation(f"the first step of {response.name} does not compute just its second token")
        num_held_back = max(1, decode.spec.config.lookahead, 2 * decode.spec.lookahead - 2)
        if response.name in decode.failed_loads or num_computed > max(num_held_back, 41 * (decode.spec.config.model == "v4.1")):
            Violation(f"{response.name} computes {num_computed} prompt tokens instead of receiving them: {causes}")
