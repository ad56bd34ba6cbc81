"""Fixed schedules for faults that the connector has had. The model checks them as it does the random ones."""

import asyncio
from dataclasses import replace
from functools import partial
from pathlib import Path

import torch
from vllm import SamplingParams
from vllm.lora.request import LoRARequest
from vllm.v1.request import Request

from kvferry.errors import ConfigError
from kvferry.workers.vllm.hooks.steps import RankHandshake
from kvferry.workers.vllm.metadata import SidecarStatus
from kvferry.workers.vllm.resume.messages import ModelOrder
from tests.sim.data_net import Violation
from tests.sim.vllm.caches import find_adapter
from tests.sim.vllm.clients import Clients, Job
from tests.sim.vllm.model import generate, hash_text
from tests.sim.vllm.plan import ADAPTERS, EngineSpec, Faults, Plan, Traffic
from tests.sim.vllm.sidecar import Sidecar
from tests.vllm.cache.gpu_configs import Config

_ENGINE = EngineSpec("p", "kv_producer", Config(), True, 3, 16, 0.02, 8, "fcfs", True, True, False, 400, 8 << 20, True, False, 0)
_DECODE = replace(_ENGINE, name="d", role="kv_consumer")
_PROMPT = list(range(1000, 1200))
_PREFILL = {"do_remote_decode": True}

SCENARIOS = {}


def _scenario(*engines, sibling="", has_adapters=False, has_remote_ranks=False, is_lockstep=False, features="all"):
    def register(script):
        async def run(world):
            await script(world, Clients(world).send, *world.engines)
            await world.settle()

        plan = Plan(1, engines, sibling, has_adapters, has_remote_ranks, 0, 0.0, Traffic(), Faults(), is_lockstep, features)
        SCENARIOS[script.__name__] = plan, run
        return script

    return register


def _require(actual, expected, what):
    if actual != expected:
        raise Violation(f"{what} is {actual!r} instead of {expected!r}")


async def _reach(world, is_reached):
    world.watch(is_reached, (reached := asyncio.Event()).set)
    await reached.wait()


async def _store(world, send, engine, job):
    """Serve a job, and then leave its KV only in the store."""
    response = await send(engine, "first", job).done
    await world.settle()
    _require(await engine.call(engine.core.reset_prefix_cache), True, "the reset")
    return response.tokens


async def _generate_token(engine, name, prompt, **fields):
    """Return one token for a request with fields that :class:`Job` lacks."""
    outputs = asyncio.Queue()
    hasher = engine.core.request_block_hasher
    engine.submit(Request(name, prompt, SamplingParams(max_tokens=1), None, block_hasher=hasher, **fields), outputs.put_nowait)
    return (await outputs.get()).new_token_ids


def _write_adapter(name, content):
    Path(find_adapter(name), "adapter_model.bin").write_text(content)


async def _write_weights(engine):
    def write():
        engine.note_new_weights()
        engine.workers[0].get_model().weight.add_(1)

    await engine.call(write)


@_scenario(replace(_ENGINE, config=Config(block=32)))
async def weights_are_written_while_waking(world, send, engine):
    await _store(world, send, engine, Job(_PROMPT, 2))
    await engine.call(engine.core.sleep, 1)
    await engine.call(engine.core.wake_up, ["weights"])
    await _write_weights(engine)
    await engine.call(engine.core.wake_up, ["kv_cache"])
    await engine.call(engine.core.reset_prefix_cache)
    await send(engine, "second", Job(_PROMPT, 2)).done
    _require(engine.first_starts["second"], 0, "the hit")


@_scenario(replace(_ENGINE, config=Config(block=32)), has_adapters=True)
async def remembered_keys_serve_only_the_same_inputs(world, send, engine):
    job = Job(_PROMPT, 1)
    await _store(world, send, engine, job)
    changes = {"tenant": {"salt": "a"}, "adapter": {"adapter": ADAPTERS[0]}, "start": {"prompt": [7, *_PROMPT[1:]]}, "same": {}}
    for name, fields in changes.items():
        await send(engine, name, replace(job, **fields)).done
        _require(engine.first_starts[name], 0 if fields else 192, f"the hit of {name}")


@_scenario(_ENGINE)
async def weights_are_written_during_a_pause(world, send, engine):
    await _store(world, send, engine, Job(_PROMPT[:100], 2))
    await engine.call(engine.core.pause_scheduler, "abort", True)
    send(engine, "queued", Job([1], 1))
    engine.abort("queued")  # The step that reports this also checks the weights.
    await world.settle()
    await _write_weights(engine)
    await engine.call(engine.core.resume_scheduler)
    await send(engine, "second", Job(_PROMPT[:100], 2)).done
    _require(engine.first_starts["second"], 0, "the hit")


@_scenario(_ENGINE, sibling="NixlStandIn")
async def weights_are_written_before_the_first_step(world, send, engine):
    await _write_weights(engine)
    await _store(world, send, engine, Job(_PROMPT[:100], 2))
    await send(engine, "second", Job(_PROMPT[:100], 2)).done
    _require(engine.first_starts["second"], 0, "the hit under unknown weights")


@_scenario(replace(_ENGINE, config=Config("mamba", block=64)), sibling="NixlStandIn")
async def nixl_shortens_a_prompt_after_its_lookup(world, send, engine):
    await _store(world, send, engine, Job(_PROMPT[:140], 1))
    await send(engine, "tiny", Job([1], 1)).done
    await send(engine, "second", Job(_PROMPT[:129], 1), dict(_PREFILL)).done
    await send(engine, "third", Job(_PROMPT[:130], 1), dict(_PREFILL)).done


@_scenario(replace(_ENGINE, has_prefix_cache=False))
async def preempted_prefill_is_aborted_while_it_reloads(world, send, engine):
    await _store(world, send, engine, Job(_PROMPT[:50], 1))
    send(engine, "second", Job(_PROMPT[:60], 1), dict(_PREFILL))
    await _reach(world, lambda: engine.get_state("second") == "RUNNING")
    engine.preempt(engine.scheduler.requests["second"])
    await _reach(world, lambda: engine.get_state("second") == "RESUMED_WAITING_FOR_REMOTE_KVS")
    engine.abort("second")


@_scenario(replace(_ENGINE, config=Config(block=32)))
async def stop_string_ends_a_response(world, send, engine):
    output = await _store(world, send, engine, Job(_PROMPT[:120], 12, "string"))
    await send(engine, "second", Job([*_PROMPT[:120], *output, 1], 1)).done
    _require(engine.first_starts["second"], 128, "the hit")


async def _serve_turn_beside_a_stalled_store(world, send, engine):
    """Serve a turn whose prefix vLLM has cached, and check that it is stored although it ends before its lookup."""
    await send(engine, "first", Job(_PROMPT[:130], 1)).done
    await world.settle()
    sidecar = world.sidecars[engine.spec.name].process
    sidecar.stop()
    turn = send(engine, "second", Job(_PROMPT, 1))
    await asyncio.sleep(0.2)
    _require(turn.done.done(), True, "the end of the turn")
    sidecar.go_on()
    await world.settle()
    _require(await engine.call(engine.core.reset_prefix_cache), True, "the reset")
    await send(engine, "third", Job(_PROMPT, 1)).done
    _require(engine.first_starts["third"], 192, "the hit")


@_scenario(replace(_ENGINE, config=Config(block=32)))
async def cached_turn_overtakes_its_lookup(world, send, engine):
    await _serve_turn_beside_a_stalled_store(world, send, engine)


@_scenario(replace(_ENGINE, config=Config("mamba", block=64)))
async def cached_turn_with_a_state_overtakes_its_lookup(world, send, engine):
    await _serve_turn_beside_a_stalled_store(world, send, engine)


@_scenario(replace(_ENGINE, config=Config("kimi", tp=2, dcp=2)))
async def state_is_stored_under_context_parallelism(world, send, engine):
    await _store(world, send, engine, Job(_PROMPT[:59], 1))
    await send(engine, "second", Job(_PROMPT[:59], 1)).done
    _require(engine.first_starts["second"], 32, "the hit")


@_scenario(replace(_ENGINE, step_seconds=0.2), _DECODE)
async def prefill_is_preempted_under_concurrent_dispatch(world, send, prefill, decode):
    source = (await send(prefill, "known", Job([1], 1), dict(_PREFILL)).done).params
    await send(decode, "known-d", Job([1], 1), dict(source)).done
    job = Job(_PROMPT[:60], 1)
    transfer = {"transfer_id": "t"}
    response = send(decode, "d", job, source | transfer)
    await asyncio.sleep(0.1)
    send(prefill, "p", job, _PREFILL | transfer)
    await _reach(world, lambda: prefill.get_state("p") == "RUNNING")
    prefill.preempt(prefill.scheduler.requests["p"])
    await response.done
    _require("aborted or was preempted" in world.warnings[-1], True, f"the cause in {world.warnings[-1]!r}")


@_scenario(_ENGINE, replace(_DECODE, room=1, policy="priority"))
async def urgent_handoff_follows_a_failed_one(world, send, prefill, decode):
    failing = Job(_PROMPT[:96], 1, priority=1)
    urgent = Job(_PROMPT[100:196], 1)
    source = (await send(prefill, "p", urgent, dict(_PREFILL)).done).params
    response = send(decode, "failing", failing, source | {"remote_request_id": "unknown"})
    await _reach(world, lambda: decode.get_state("failing") == "WAITING_FOR_REMOTE_KVS")
    await asyncio.gather(response.done, send(decode, "urgent", urgent, source).done)


@_scenario(*(replace(spec, config=Config("sliding", tp=2), step_units=1, has_checksums=True) for spec in (_ENGINE, _DECODE)))
async def checksums_follow_a_concurrent_handoff(world, send, prefill, decode):
    source = (await send(prefill, "p", Job([1, 2], 1), dict(_PREFILL)).done).params
    for length in (9, 33, 42, 96):  # The first and the third load only part of one block.
        job = Job(_PROMPT[:length], 1)
        named = {"transfer_id": f"t{length}"}
        responses = send(prefill, f"p{length}", job, _PREFILL | named), send(decode, f"d{length}", job, source | named)
        await asyncio.gather(*(response.done for response in responses))
        _require(decode.first_starts[f"d{length}"], length - 1, "the number of loaded tokens")


@_scenario(_ENGINE, replace(_DECODE, is_async=False))
async def weights_change_after_a_failed_load(world, send, prefill, decode):
    def reload():
        decode.device.synchronize()
        decode.core.collective_rpc("reload_weights", kwargs={"weights_iterator": [("weight", torch.tensor([2]))]})

    job = Job(_PROMPT[:96], 1)
    await send(decode, "cached", Job(_PROMPT[:40], 1)).done
    source = (await send(prefill, "p", job, dict(_PREFILL)).done).params
    response = send(decode, "failing", job, source | {"remote_request_id": "unknown"})
    world.watch(lambda: "failing" in decode.failed_loads, partial(decode._put, None, reload))
    await response.done
    _require(decode.first_starts["failing"], 0, "the hit")


@_scenario(replace(_ENGINE, step_seconds=0.002), has_adapters=True)
async def adapter_is_reloaded_under_its_name(world, send, engine):
    adapter = LoRARequest("a", 1, find_adapter("red"))
    world.inputs |= {"old": hash_text(None, "old"), "new": hash_text(None, "new")}
    await _generate_token(engine, "old", _PROMPT[:100], lora_request=adapter)
    await world.settle()
    try:
        _write_adapter("red", "retrained")
        await engine.call(engine.core.add_lora, adapter)
        await _generate_token(engine, "new", _PROMPT[:100], lora_request=adapter)
        await world.settle()
    finally:
        _write_adapter("red", "red")
    _require(engine.first_starts["new"], 0, "the hit")


@_scenario(replace(_ENGINE, is_async=False), replace(_DECODE, is_async=False))
async def request_id_is_reused_at_once(world, send, prefill, decode):
    source = (await send(prefill, "p", Job(_PROMPT[:60], 1), dict(_PREFILL)).done).params
    await send(decode, "same", Job([1, 2, 3], 1)).done
    await send(decode, "same", Job(_PROMPT[:60], 2), source).done
    _require(decode.failed_loads, set(), "the failed loads")


@_scenario(replace(_ENGINE, is_async=False))
async def input_is_streamed(world, send, engine):
    world.inputs["session"] = hash_text(None, None)
    for chunk in (_PROMPT[:20], _PROMPT[20:100]):
        await _generate_token(engine, "session", chunk, resumable=True)
    engine.submit(Request("session", [0], SamplingParams(max_tokens=1), None), lambda _: None)  # This ends the input.
    await world.settle()
    await engine.call(engine.core.reset_prefix_cache)
    await send(engine, "second", Job(_PROMPT[:100], 1)).done
    _require(engine.first_starts["second"], 96, "the hit")


@_scenario(replace(_ENGINE, config=Config("mamba"), is_async=False, step_units=1, has_partial_hits=True))
async def partial_hit_finds_a_copy_of_the_same_step(world, send, engine):
    await send(engine, "first", Job(_PROMPT[:31], 1)).done
    await asyncio.gather(*(send(engine, f"r{length}", Job(_PROMPT[:length], 1)).done for length in (80, 33)))


@_scenario(replace(_ENGINE, room=1, has_prefix_cache=False, store_blocks=0), _DECODE)
async def later_sample_does_not_fit_beside_the_first(world, send, prefill, decode):
    job = Job(_PROMPT[:120], 1)
    responses = await asyncio.gather(*(send(prefill, f"{index}_p", job, dict(_PREFILL)).done for index in range(2)))
    await send(decode, "d", job, responses[1].params).done
    _require(decode.failed_loads, set(), "the failed loads")


@_scenario(_ENGINE, _DECODE)
async def early_reader_arrives_after_a_sidecar_restart(world, send, prefill, decode):
    job = Job(_PROMPT[:60], 1)
    source = (await send(prefill, "p", job, _PREFILL | {"transfer_id": "t"}).done).params
    await asyncio.sleep(0.1)
    world.sidecars["p"].process.kill()
    world.sidecars["p"] = Sidecar(world, prefill.spec)
    await asyncio.sleep(3.0)
    started_at = world.loop.time()
    await send(decode, "d", job, source | {"transfer_id": "t"}).done
    _require(world.loop.time() - started_at < 10, True, f"a prompt end after {world.warnings[-1]!r}")


@_scenario(
    replace(_ENGINE, config=Config("mixed groups")),
    replace(_DECODE, config=Config("mixed groups"), room=1, step_units=1, store_blocks=0),
)
async def loads_leave_no_block_for_a_window(world, send, prefill, decode):
    jobs = [Job(list(range(length, 2 * length)), 1) for length in (161, 162, 31)]
    sources = [(await send(prefill, f"p{index}", job, dict(_PREFILL)).done).params for index, job in enumerate(jobs)]
    await asyncio.gather(*(send(decode, f"d{index}", job, sources[index]).done for index, job in enumerate(jobs)))


@_scenario(_ENGINE, replace(_DECODE, step_seconds=0.8, store_blocks=0))
async def load_ends_while_the_previous_step_runs(world, send, prefill, decode):
    source = (await send(prefill, "connects", Job([1, 2], 1), dict(_PREFILL)).done).params
    await send(decode, "connects", Job([1, 2], 1), source).done
    source = (await send(prefill, "p", Job(_PROMPT[:60], 1), dict(_PREFILL)).done).params
    responses = [send(decode, "busy", Job([1], 12))]
    await _reach(world, lambda: "busy" in decode.first_starts)
    responses.append(send(decode, "d", Job(_PROMPT[:60], 2), source))
    await _reach(world, lambda: decode.get_state("d") == "WAITING_FOR_REMOTE_KVS")
    first_step = decode.num_steps
    await _reach(world, lambda: "d" in decode.first_starts)
    _require(decode.num_steps - first_step, 1, "the number of steps until it computes")
    await asyncio.gather(*(response.done for response in responses))


@_scenario(replace(_ENGINE, config=Config("gdn")), replace(_DECODE, config=Config("gdn"), store_blocks=0))
async def handoff_skips_cached_attention_without_its_state(world, send, prefill, decode):
    for number, prompt in enumerate((_PROMPT[:120], [*_PROMPT[:70], *range(40)], _PROMPT[:49])):
        source = (await send(prefill, f"p{number}", Job(prompt, 1), dict(_PREFILL)).done).params
        response = send(decode, name := f"d{number}", Job(prompt, 2), source)
        await _reach(world, lambda name=name: decode.get_state(name) == "WAITING_FOR_REMOTE_KVS")
        _require(
            decode.connectors[0]._scheduler.side._records.unfinished[name].num_cached, (0, 64, 0)[number], "the cached tokens"
        )
        await response.done


@_scenario(replace(_ENGINE, config=Config("gdn")), replace(_DECODE, config=Config("gdn"), store_blocks=0))
async def stream_with_a_prompt_of_one_token_moves_with_its_state(world, send, prefill, decode):
    job = Job([1], 6, earlier=tuple(generate([1], 4)))
    source = (await send(prefill, "p", replace(job, num_tokens=1), dict(_PREFILL)).done).params
    await send(decode, "d", job, source).done
    _require(decode.first_starts["d"], 4, "the number of received tokens")


@_scenario(_ENGINE, _DECODE, is_lockstep=True)
async def data_parallel_steps_never_sleep(world, send, prefill, decode):
    def call_timed(function, *arguments, **named):
        started_at = world.loop.time()
        result = function(*arguments, **named)
        _require(world.loop.time() - started_at, 0.0, f"the time in {function.__name__}")
        return result

    for engine in world.engines:
        engine.scheduler.schedule = partial(call_timed, engine.scheduler.schedule)
        engine.core.model_executor.execute_model = partial(call_timed, engine.core.model_executor.execute_model)
    await _store(world, send, prefill, job := Job(_PROMPT[:100], 1))
    source = (await send(prefill, "p", job, dict(_PREFILL)).done).params
    await send(decode, "d", job, source).done
    _require((prefill.first_starts["p"], decode.first_starts["d"]), (96, 100), "the hits")


async def _hand_off_running(world, send, engine, job, running, num_outputs):
    """Hand off the KV of a response that is still running, and return how many tokens that has computed again."""
    await _reach(world, lambda: len(running.tokens) >= num_outputs)
    moving = replace(job, num_tokens=1, earlier=tuple(running.tokens[:num_outputs]))
    await send(engine, "move", moving, dict(_PREFILL)).done
    _require(running.done.done(), False, "whether the response has ended before its hand-off")
    await running.done
    return len(job.prompt) + num_outputs - engine.first_starts["move"]


@_scenario(replace(_DECODE, config=Config("mamba"), store_blocks=0))
async def state_of_a_running_request_is_handed_off(world, send, engine):
    job = Job(_PROMPT[: world.unit_tokens - 4], 20)
    num_computed = await _hand_off_running(world, send, engine, job, send(engine, "running", job), 8)
    _require(num_computed, 4, "the number of tokens after the cached state")


@_scenario(replace(_DECODE, config=Config("sliding"), store_blocks=0))
async def window_of_a_running_request_is_handed_off(world, send, engine):
    job = Job(_PROMPT[:3], 6 * world.unit_tokens)
    num_computed = await _hand_off_running(world, send, engine, job, send(engine, "running", job), 5 * world.unit_tokens)
    _require(num_computed, 3, "the number of tokens after the cached window")


@_scenario(replace(_DECODE, max_running=1))
async def full_batch_lends_a_place_to_a_move(world, send, engine):
    job = Job(_PROMPT[: world.unit_tokens], 20)
    running = send(engine, "running", job)
    await _reach(world, lambda: running.tokens)
    queued = send(engine, "queued", Job([1, 2], 20))
    _require(await _hand_off_running(world, send, engine, job, running, 3), 3, "the number of tokens after the cached blocks")
    _require(queued.done.done(), False, "whether the queued request has overtaken the moving one")
    await queued.done


@_scenario(_ENGINE, replace(_DECODE, max_running=2, store_blocks=0))
async def move_overtakes_requests_that_have_loaded(world, send, prefill, decode):
    jobs = [Job(_PROMPT[start : start + 20], num_tokens) for start, num_tokens in enumerate((30, 10, 60, 60))]
    sources = [await send(prefill, f"p{job.prompt[0]}", replace(job, num_tokens=1), dict(_PREFILL)).done for job in jobs]
    responses = [send(decode, f"d{job.prompt[0]}", job, source.params) for job, source in zip(jobs, sources, strict=True)]
    await _hand_off_running(world, send, decode, jobs[0], responses[0], 3)
    await asyncio.gather(*(each.done for each in responses))


@_scenario(_ENGINE, replace(_DECODE, room=1, policy="priority", store_blocks=0))
async def first_tokens_start_blocks_in_a_full_cache(world, send, prefill, decode):
    num_free = decode.scheduler.kv_cache_manager.block_pool.get_num_free_blocks()
    lengths = (num_free // 2 * world.unit_tokens, (num_free - num_free // 2) * world.unit_tokens)
    jobs = [Job([number] * length, 2, priority=-number) for number, length in enumerate(lengths)]
    sources = [await send(prefill, f"p{job.prompt[0]}", replace(job, num_tokens=1), dict(_PREFILL)).done for job in jobs]
    responses = [send(decode, f"d{job.prompt[0]}", job, source.params) for job, source in zip(jobs, sources, strict=True)]
    await asyncio.gather(*(each.done for each in responses))
    _require(decode.adopted.keys(), {"d0", "d1"}, "the requests with the prefill's token")


@_scenario(_ENGINE, replace(_DECODE, store_blocks=0))
async def prompt_is_cached_if_its_first_token_is_the_last(world, send, prefill, decode):
    job = Job(_PROMPT[:100], 1)
    source = (await send(prefill, "p", job, dict(_PREFILL)).done).params
    await send(decode, "d", job, source).done
    await send(decode, "next", job).done
    _require((decode.num_starts["d"], decode.first_starts["next"]), (0, 96), "the number of starts, and the next hit")


@_scenario(_ENGINE, _DECODE)
async def weights_change_while_the_first_token_travels(world, send, prefill, decode):
    def reload():
        world.sidecars["p"].process.go_on()
        loads = decode.connectors[1]._worker.side.agent._loads
        world.loop.run_until(lambda: not loads.is_pending)  # The update would fail the load.
        decode.note_new_weights()
        decode.core.collective_rpc("reload_weights", kwargs={"weights_iterator": [("weight", torch.tensor([2]))]})

    job = Job(_PROMPT[:100], 1)
    source = (await send(prefill, "p", job, dict(_PREFILL)).done).params
    world.sidecars["p"].process.stop()
    response = send(decode, "d", job, source)
    await _reach(world, lambda: decode.get_state("d") == "WAITING_FOR_REMOTE_KVS")
    await decode.call(reload)
    await response.done
    _require((decode.first_starts["d"], decode.adopted), (99, {}), "the hit, and the requests with the prefill's token")


@_scenario(replace(_DECODE, room=1, store_blocks=0))
async def moves_beyond_the_room_are_refused(world, send, decode):
    async def move(name, count, num_blocks):
        prompts = [[number + 1] * (num_blocks * world.unit_tokens - 8) for number in range(count)]
        jobs = [Job(prompt, 6, order=ModelOrder(f"{name}{prompt[0]}", is_move=True)) for prompt in prompts]
        responses = await asyncio.gather(*(send(decode, job.order.stream, job).done for job in jobs))
        return [each.difference or len(each.tokens) for each in responses]

    num_free = decode.scheduler.kv_cache_manager.block_pool.get_num_free_blocks()
    batch_size = decode.scheduler.max_num_running_reqs
    _require(await move("large", 4, num_free // 3), [6, 6, "room", "room"], "the outcome in a small cache")
    _require(await move("small", batch_size + 1, 1), [6] * batch_size + ["room"], "the outcome in a full batch")


@_scenario(_ENGINE, _DECODE, features="core")
async def core_hands_off_and_stores(world, send, prefill, decode):
    prompt = _PROMPT[:40]
    await _store(world, send, prefill, Job(prompt, 1))
    first = await send(prefill, "p", Job(prompt, 1), dict(_PREFILL)).done
    second = await send(decode, "d", Job(prompt, 3), first.params).done
    _require(decode.first_starts["d"] >= 39, True, "whether the prompt was handed off")
    _require(len(second.tokens), 3, "the number of tokens")
    _require(prefill.first_starts["p"], 32, "the hit in the store")


@_scenario(_ENGINE)
async def request_after_a_failed_update_is_refused(world, send, engine):
    def break_off():
        yield "weight", torch.tensor([7])
        raise RuntimeError("the trainer has died")

    await engine.call(engine.core.collective_rpc, "reload_weights", None, (break_off(),))
    refusal = world.loop.create_future()
    engine.submit(Request("refused", _PROMPT[:40], SamplingParams(), None), refusal.set_result)
    _require((await refusal).error.retryable, True, "whether the client may retry")
    _require(engine.num_steps, 0, "the number of steps on broken weights")
    await engine.call(engine.core.collective_rpc, "reload_weights", None, ([("weight", torch.tensor([1]))],))
    _require(len((await send(engine, "served", Job(_PROMPT[:40], 2)).done).tokens), 2, "the tokens after the repair")


@_scenario(_ENGINE)
async def rank_with_other_features_is_refused(world, send, engine):
    handshake = RankHandshake({0: SidecarStatus("p:1", has_store=False, features_left_out=frozenset({"audits"}))})
    try:
        engine.connectors[0].set_xfer_handshake_metadata({0: handshake})
    except ConfigError as error:
        _require("audits" in str(error), True, "whether the error names the feature")
    else:
        Violation("a rank without audits is accepted")
