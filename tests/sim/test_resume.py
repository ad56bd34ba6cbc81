"""Failovers and moves in simulated time, over modelled engines that record their streams with the plug-in's own code."""

import asyncio
import contextlib
import json
import math
from random import Random

import msgspec
import pytest

from kvferry.common.protocol.trails import (
    ACTION_HEADER,
    AFTER_SAMPLE,
    FEATURES_HEADER,
    FIELD,
    OTHER_SAMPLES,
    Action,
    Output,
    Record,
)
from kvferry.errors import KvferryError, Reason
from kvferry.router.api.exchange import get_idle_seconds
from kvferry.router.request.crashes import FatalRequestError
from kvferry.workers.resume.stream import Stream
from tests.sim import vllm_world
from tests.sim.vllm_world import format_token

FEATURES = "resume, samples"


def list_samples(body):
    """Return the sample of each token. They take turns in the first half of a response, and then only the last goes on."""
    n = body.get("n", 1)
    length = body["max_tokens"]
    return [number % n if number < length // 2 else n - 1 for number in range(length)]


class Engine(vllm_world.Engine):
    """An engine with the plug-in and a prefix cache. Token ``n`` of a response has the ID ``n``."""

    def __init__(self, name, kept):
        super().__init__(name, kept)
        self.features = FEATURES
        self.refuses_trails = False
        self.progress = {}
        self.sends_silent = True
        self.cuts_next_event = False
        self.num_resume_steps = 0  # Before a resumed request's first token, as if it recomputed a long prompt.

    def respond(self, headers, body):
        action, _, trail_id = headers.get(ACTION_HEADER, "").partition(" ")
        if not action:
            return super().respond(headers, body)
        if action == Action.PROMPT:
            return 200, {}, _yield(b"[0]")
        if action == Action.SNAPSHOT:
            outputs = self.progress.get(trail_id, ())
            snapshot = Record(0, 1, len(outputs), outputs, (), any(each.finish_reason for each in outputs))
            return (200 if outputs else 404), {}, _yield(msgspec.json.encode(snapshot))
        if action == Action.RESUME and self.refuses_trails:
            return 400, {}, _yield(b"{}")
        earlier = msgspec.json.Decoder(Record).decode_lines(body[FIELD]) if action != Action.RECORD else ()
        assert all(record.is_visible for record in earlier)
        assert headers[FEATURES_HEADER] in ("silent", "silent, move")
        stream = Stream(action, earlier)
        parts = self._prefill(stream, body) if action == Action.PREFILL else self._record(stream, trail_id, body)
        return 200, {ACTION_HEADER: action}, parts

    async def _prefill(self, stream, body):
        async for part in self.generate(body):
            params = json.loads(part)["kv_transfer_params"]
            yield json.dumps({"kv_transfer_params": params | {"tokens": stream.list_tokens(0, 0)}}).encode()

    def _fetch_other_samples(self, stream, body):
        """Check that exactly the unfinished samples have hand-offs, each with its own tokens."""
        if "tokens" not in (params := body.get("kv_transfer_params", {})) or "n" not in body:
            return
        finished = {each.sample for each in stream.earlier_outputs if each.finish_reason}
        first, *later = (sample for sample in range(body["n"]) if sample not in finished)
        others = params.get(OTHER_SAMPLES, {})
        assert ([*map(int, others)], params["tokens"]) == (later, stream.list_tokens(0, first))
        for sample, own in others.items():
            assert (own[AFTER_SAMPLE], own.get("tokens")) in ((first, stream.list_tokens(0, int(sample))), (first, None))
            self.fetched += self.kept.pop(own.get("remote_request_id"), None) is not None

    async def _record(self, stream, trail_id, body):
        prompt = body["prompt"]
        outputs = [*stream.earlier_outputs]
        is_stream = body.get("stream")
        samples = list_samples(body)
        earlier = [token for each in outputs for token in each.tokens]
        assert earlier == [*range(len(earlier))]
        self._fetch_other_samples(stream, body)
        parts = [format_token(prompt, number, body).encode() for number in earlier]
        if is_stream:
            assert not stream.rewrite(b"".join(part.removesuffix(b"data: [DONE]\n\n") for part in parts))
        for _ in range(self.num_resume_steps if earlier else 0):
            await self.wait()
            self.steps += 1
        try:
            async with contextlib.aclosing(self.generate(body, len(earlier))) as tokens:
                async for part in tokens:
                    if self.cuts_next_event:
                        self.cuts_next_event = False
                        raise vllm_world.create_disconnect(self.name)
                    self.cached.add(prompt)
                    sample, *later = samples[len(parts) :]
                    outputs.append(Output([len(parts)], sample=sample, finish_reason=None if sample in later else "length"))
                    stream.add_output(outputs[-1], not parts)
                    parts.append(part)
                    self.progress[trail_id] = outputs
                    if is_stream and (events := stream.rewrite(part) or (self.sends_silent and stream.take_silent_event())):
                        yield events
        finally:
            self.progress.pop(trail_id, None)
        if not is_stream:
            yield b"".join(parts)

    async def leave(self, seconds=math.inf):
        """Shut down as on SIGTERM, and return how long the requests took to go away."""
        loop = asyncio.get_running_loop()
        self.features = f"{FEATURES}, leaving"
        started = busy_at = loop.time()
        while loop.time() < min(started + seconds, busy_at + 3):
            await asyncio.sleep(0.1)
            busy_at = loop.time() if self.running else busy_at
        self.fault = "dead"
        return busy_at - started

    def restart(self):
        self.fault = None
        self.features = FEATURES
        self.cached = set()


async def _yield(body):
    yield body


@pytest.fixture
def simulate(caplog):
    def run(scenario, **shape):
        vllm_world.simulate(scenario, engine=Engine, **shape)
        assert not [record.getMessage() for record in caplog.records if record.levelname == "ERROR"]

    return run


def count(world, outcome):
    return world.cluster.metrics.counter("stream_failovers").labels(outcome)._value.get()


async def start_long_requests(world, number=8):
    requests = (world.complete(f"r{each}", 400, stream=each % 4 < 2) for each in range(number))
    running = asyncio.gather(*requests)
    await asyncio.sleep(10)
    return running


def test_draining_instance_migrates_its_requests(simulate):
    async def scenario(world):
        old = world.engines["d0"]
        new = world.engines["d1"]
        running = await start_long_requests(world)
        prefilled = world.engines["p0"].steps + world.engines["p1"].steps
        assert await old.leave() < 3
        assert (old.running, new.running, new.fetched) == (0, 8, 8)
        await running
        assert (count(world, "moved"), world.engines["p0"].steps + world.engines["p1"].steps) == (4, prefilled)

    simulate(scenario)


@pytest.mark.parametrize("stream", [True, False])
@pytest.mark.parametrize(("seconds", "num_unfinished"), [(10, 3), (70, 1)])
def test_each_unfinished_sample_of_a_request_migrates_with_its_kv(simulate, stream, seconds, num_unfinished):
    async def scenario(world):
        running = asyncio.create_task(world.complete("r", 400, stream, n=3))
        await asyncio.sleep(seconds)
        new, old = sorted((world.engines["d0"], world.engines["d1"]), key=lambda each: each.running)
        assert await old.leave() < 3
        await running
        assert (count(world, "moved"), new.fetched) == (1, num_unfinished)

    simulate(scenario)


@pytest.mark.parametrize("fault", [None, "dead"], ids=["move", "failover"])
def test_tokens_that_produced_no_stream_event_are_not_generated_again_after_a_resume(simulate, fault):
    async def scenario(world):
        running = asyncio.create_task(world.complete("r", 400, hidden=390))
        for _ in range(2):
            await asyncio.sleep(30)
            old = next(each for each in world.engines.values() if each.running)
            old.fault = fault
            assert await old.leave(20) < 3
            old.restart()
        await running
        assert count(world, "resumed" if fault else "moved") == 2
        assert world.engines["d0"].steps + world.engines["d1"].steps <= 400 + 2 * 16

    simulate(scenario)


@pytest.mark.parametrize("obstacle", ["full", "dead", "refusing", "without plug-in"])
def test_requests_finish_on_their_draining_instance_if_they_cannot_migrate(simulate, obstacle):
    async def scenario(world):
        old = world.engines["d0"]
        new = world.engines["d1"]
        new.fault = "dead"
        await asyncio.sleep(5)
        running = await start_long_requests(world, 4)
        new.fault = None
        new.kv_tokens = 2 if obstacle == "full" else new.kv_tokens
        new.refuses_trails = obstacle == "refusing"
        new.features = "" if obstacle == "without plug-in" else new.features
        await asyncio.sleep(20)
        new.fault = "dead" if obstacle == "dead" else None
        assert await old.leave() > 60
        await running
        assert (count(world, "moved"), new.cached) == (0, set())

    simulate(scenario)


@pytest.mark.parametrize("stream", [True, False])
def test_request_moves_back_and_forth_in_repeated_rollouts(simulate, stream):
    async def scenario(world):
        running = asyncio.create_task(world.complete("r", 400, stream))
        for _ in range(5):
            await asyncio.sleep(10)
            old = next(each for each in world.engines.values() if each.running)
            assert await old.leave(20) < 3
            await asyncio.sleep(2)
            old.restart()
        assert (await running).num_failovers == 0

    simulate(scenario)


@pytest.mark.parametrize("stream", [True, False])
@pytest.mark.parametrize(("refusing_seconds", "max_leaving_seconds", "max_attempts"), [(3, 10, 3), (200, 120, 7)])
def test_failed_request_migration_is_retried_with_backoff(simulate, stream, refusing_seconds, max_leaving_seconds, max_attempts):
    async def scenario(world):
        running = asyncio.create_task(world.complete("r", 400, stream))
        await asyncio.sleep(5)
        new, old = sorted((world.engines["d0"], world.engines["d1"]), key=lambda each: each.running)
        new.refuses_trails = True
        asyncio.get_running_loop().call_later(refusing_seconds, setattr, new, "refuses_trails", False)
        assert await old.leave() < max_leaving_seconds
        assert 3 <= (await running).attempts <= max_attempts

    simulate(scenario)


@pytest.mark.parametrize("stream", [True, False])
def test_request_with_an_expired_media_url_finishes_on_its_original_instance(simulate, stream):
    async def scenario(world):
        messages = [{"role": "user", "content": [{"type": "image_url", "image_url": {"url": "http://127.0.0.1/a.png"}}]}]
        running = asyncio.create_task(world.complete("r", 100, stream, messages=messages))
        await asyncio.sleep(5)
        world.engines["d0"].refuses_trails = world.engines["d1"].refuses_trails = True
        await next(each for each in world.engines.values() if each.running).leave()
        assert (await running).attempts == 1

    simulate(scenario)


async def start_one_request(world, stream=True, tokens=400):
    """Return a running request, its decode instance and the other one."""
    running = asyncio.create_task(world.complete("r", tokens, stream))
    await asyncio.sleep(5)
    target, source = sorted((world.engines["d0"], world.engines["d1"]), key=lambda each: each.running)
    return running, source, target


@pytest.mark.parametrize("stream", [True, False])
@pytest.mark.parametrize("dies", [True, False])
def test_stalled_migration_target_does_not_delay_the_request(simulate, stream, dies):
    async def scenario(world):
        started = world.clock.now()
        running, source, target = await start_one_request(world, stream)
        target.fault = "hung"
        if dies:
            asyncio.get_running_loop().call_later(8, setattr, target, "fault", "dead")
        leaving = asyncio.create_task(source.leave())
        assert (await running).position.pair.decode.name == source.name
        assert world.clock.now() - started < 400 * vllm_world.STEP_SECONDS + 2
        assert count(world, "stayed") > 0
        await leaving

    simulate(scenario)


@pytest.mark.parametrize("stream", [True, False])
def test_client_disconnect_during_request_migration_is_not_counted_as_a_failure(simulate, stream):
    async def scenario(world):
        running, source, target = await start_one_request(world, stream)
        target.fault = "hung"
        leaving = asyncio.create_task(source.leave())
        await asyncio.sleep(4)
        running.cancel()
        await leaving
        assert (count(world, "cancelled"), count(world, "failed")) == (1, 0)

    simulate(scenario)


@pytest.mark.parametrize("is_refused", [True, False])
def test_stream_leaves_a_stalled_instance_only_if_another_takes_it(simulate, is_refused):
    async def scenario(world):
        for engine in world.engines.values():
            engine.features += ", proof"
        await asyncio.sleep(5)
        running, source, target = await start_one_request(world)
        target.refuses_trails = is_refused
        source.fault = "hung"
        await asyncio.sleep(world.config.stall_timeout + 20)
        source.fault = None
        assert (await running).position.pair.decode.name == (source if is_refused else target).name
        assert count(world, "stayed" if is_refused else "resumed") > 0
        assert target.name not in world.list_blamed()

    simulate(scenario)


def test_stream_leaves_a_stalled_instance_once_its_migration_target_has_restarted(simulate):
    async def scenario(world):
        for engine in world.engines.values():
            engine.features += ", proof"
        await asyncio.sleep(5)
        running, source, target = await start_one_request(world)
        target.num_resume_steps = 80
        source.fault = "hung"
        await asyncio.sleep(world.config.stall_timeout + 10)
        assert target.running
        target.fault = "dead"
        await asyncio.sleep(5)
        target.fault = None
        assert (await running).position.pair.decode.name == target.name

    simulate(scenario)


@pytest.mark.parametrize("stream", [True, False])
def test_slow_request_migration_continues_if_its_source_is_killed(simulate, stream):
    async def scenario(world):
        running, source, target = await start_one_request(world, stream)
        target.num_resume_steps = 80
        await source.leave(5)
        await running
        assert (count(world, "moved"), count(world, "stayed")) == (1, 0)

    simulate(scenario)


@pytest.mark.parametrize("stream", [True, False])
@pytest.mark.parametrize("fault", ["late", "cut"])
def test_source_releases_the_kv_of_a_migration_whose_response_is_lost(simulate, stream, fault):
    async def scenario(world):
        running, source, target = await start_one_request(world, stream)
        prefill = source._prefill

        async def lose_response(*arguments):
            [response] = [part async for part in prefill(*arguments)]
            if fault == "cut":
                raise vllm_world.create_disconnect(source.name)
            await asyncio.sleep(10)
            yield response

        source._prefill = lose_response
        world.backend.monitors[source.name].note_connector((f"{source.name}:0",))
        await source.leave()
        assert (count(world, "moved"), target.fetched, world.kept) == (1, 0, {})
        await running

    simulate(scenario)


def test_slow_migrations_pause_a_stream_for_less_than_a_load_balancers_idle_timeout(simulate):
    async def scenario(world):
        running, source, target = await start_one_request(world, tokens=800)
        [run] = world.cluster.stall_listeners
        target.num_resume_steps = 400
        leaving = asyncio.create_task(source.leave())
        while not running.done():
            assert run.timeout.count_silence() < 50
            await asyncio.sleep(1)
        await asyncio.gather(running, leaving)
        assert count(world, "stayed") >= 3

    simulate(scenario)


@pytest.mark.parametrize("fault", ["dead", "failing"])
def test_failover_waits_for_a_briefly_unavailable_decode_instance_to_recover(simulate, fault):
    async def scenario(world):
        for engine in world.engines.values():
            engine.features += ", proof"
        await asyncio.sleep(5)
        running, source, target = await start_one_request(world)
        source.fault = "dead"
        target.fault = fault
        await asyncio.sleep(3)
        target.fault = None
        assert (await running).position.pair.decode.name == target.name

    simulate(scenario)


@pytest.mark.parametrize("is_drained", [False, True])
def test_cut_stream_resumes_on_its_own_instance_if_no_other_takes_it(simulate, is_drained):
    async def scenario(world):
        for engine in world.engines.values():
            engine.features += ", proof"
        await asyncio.sleep(5)
        running, source, other = await start_one_request(world)
        other.refuses_trails = True
        if is_drained:
            world.backend._drained.add(source.name)
            world.cluster.apply_listing((), world.backend)
        source.cuts_next_event = True
        assert (await running).position.pair.decode.name == source.name
        assert (count(world, "resumed"), world.list_blamed()) == (1, set())

    simulate(scenario)


def test_failover_skips_instances_that_refuse_to_resume_the_stream(simulate):
    async def scenario(world):
        running = await start_long_requests(world, 1)
        *refusing, matching, source = sorted((world.engines[name] for name in names), key=lambda each: each.running)
        for engine in refusing:
            engine.refuses_trails = True
        source.fault = "dead"
        [run] = await running
        assert run.position.pair.decode.name == matching.name
        assert world.list_blamed() == {source.name}

    names = tuple(f"d{number}" for number in range(8))
    simulate(scenario, decode=names)


def test_long_non_streaming_request_on_a_draining_instance_is_not_timed_out_as_idle(simulate):
    async def scenario(world):
        num_tokens = int(1.5 * get_idle_seconds(world.config) / vllm_world.STEP_SECONDS)
        running, source, target = await start_one_request(world, stream=False, tokens=num_tokens)
        target.features = ""
        await asyncio.sleep(5)
        world.backend._drained.add(source.name)
        world.cluster.apply_listing((), world.backend)
        assert (await running).attempts == 1

    simulate(scenario)


def test_time_that_an_instance_spent_drained_does_not_count_toward_its_stall_timeout(simulate):
    async def scenario(world):
        monitor = world.backend.monitors["d0"]
        monitor.note_request()  # The engine rejects it without a step.
        monitor.note_done(None)
        world.backend._drained.add("d0")
        world.cluster.apply_listing((), world.backend)
        await asyncio.sleep(2 * world.config.stall_timeout)
        world.backend._drained.clear()
        world.cluster.apply_listing((), world.backend)
        world.engines["d0"].fault = "hung"  # Its next step is slow.
        await asyncio.sleep(5)
        assert not world.list_unready()

    simulate(scenario)


def test_stream_that_cannot_resume_ends_with_a_server_error(simulate):
    async def scenario(world):
        world.engines["d0"].refuses_trails = world.engines["d1"].refuses_trails = True
        running = await start_long_requests(world, 1)
        next(each for each in world.engines.values() if each.running).fault = "dead"
        with pytest.raises(KvferryError, match="failover was not possible") as caught:
            await running
        assert caught.value.reason is Reason.PEER_UNAVAILABLE

    simulate(scenario)


@pytest.mark.parametrize("seed", range(20))
def test_responses_survive_random_restarts_and_faults(simulate, seed):
    rng = Random(seed)
    has_faults = seed % 2

    async def roll(world):
        for name in rng.choices(("d0", "d1", "d2"), k=4):
            await asyncio.sleep(rng.uniform(0, 12))
            await world.engines[name].leave(rng.choice((0.5, 2, 10)) if has_faults else math.inf)
            await asyncio.sleep(rng.choice((0.5, 5)))
            world.engines[name].restart()

    async def inject(engine):
        await asyncio.sleep(rng.uniform(0, 40))
        engine.fault = rng.choice(("dead", "hung", "frozen", "failing"))
        await asyncio.sleep(rng.choice((0.3, 5, 40)))
        engine.fault = None

    async def client(world, number):
        await asyncio.sleep(rng.uniform(0, 40))
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(rng.choice((None, None, None, rng.uniform(0, 20)))):
                try:
                    fields = {"hidden": rng.choice((0, 0, 50)), **rng.choice(({}, {}, {"n": 2}, {"n": 3}))}
                    num_tokens = rng.randint(6 if "n" in fields else 1, 80)
                    streams = rng.random() < 0.7
                    await world.complete(f"r{number}", num_tokens, streams, **fields)
                except FatalRequestError as error:  # Without a stream, any two crashes look alike.
                    return error if streams or not has_faults else None
                except KvferryError as error:
                    return error
        return None

    async def scenario(world):
        world.engines["d2"].sends_silent = False  # An earlier plug-in.
        faults = [inject(rng.choice([*world.engines.values()])) for _ in range(3 * has_faults)]
        errors = [*filter(None, await asyncio.gather(roll(world), *faults, *(client(world, number) for number in range(20))))]
        allowed = (Reason.PEER_UNAVAILABLE, Reason.NO_WORKERS, Reason.DEADLINE_EXCEEDED) * has_faults
        assert not [error for error in errors if error.reason not in allowed]
        await asyncio.sleep(15)
        assert not world.backend.mover._attempts

    simulate(scenario, decode=("d0", "d1", "d2"))
