"""Fixed schedules in which a hand-off is in the way of a pause, a sleep or a cache reset."""

import asyncio
from dataclasses import replace
from functools import partial

from tests.sim.vllm.clients import Job
from tests.sim.vllm.operators import Operator
from tests.sim.vllm.scenarios import _DECODE, _ENGINE, _PREFILL, _PROMPT, _reach, _require, _scenario

_MAX_SECONDS = 2.0  # A lease has 12.


async def _control(world, engine, function, *arguments):
    started = world.loop.time()
    result = await engine.call(function, *arguments)
    _require(isinstance(result, Exception), False, f"the failure of the call ({result!r})")
    _require(world.loop.time() - started < _MAX_SECONDS, True, "the call's promptness")
    return result


def _list_controls(core):
    """Return the calls that need all blocks to be free, although they abort no request."""
    pauses = [partial(core.pause_scheduler, mode, True) for mode in ("keep", "wait")]
    return [*pauses, partial(core.sleep, 1, "keep"), partial(core.reset_prefix_cache, True)]


async def _resume(engine):
    await engine.call(engine.core.wake_up if engine.core.model_executor.is_sleeping else engine.core.resume_scheduler)


def _draw_prompt(number):
    return [number, *_PROMPT[1:100]]


@_scenario(_ENGINE, _DECODE)
async def kept_kv_is_revoked_before_its_blocks_are_reused(world, send, prefill, decode):
    for number, control in enumerate((*_list_controls(prefill.core), prefill.core.reset_prefix_cache)):
        prompt = _draw_prompt(number)
        first = await send(prefill, f"p{number}", Job(prompt, 1), dict(_PREFILL)).done
        _require(await _control(world, prefill, control) is False, False, "the refusal")
        await _resume(prefill)
        await prefill.call(prefill.overwrite_free_blocks)
        await send(decode, f"d{number}", Job(prompt, 3), first.params).done
        _require(f"d{number}" in decode.failed_loads, True, "the failure of the load")


@_scenario(_ENGINE, _DECODE)
async def load_from_a_paused_instance_is_preempted(world, send, prefill, decode):
    known = await send(prefill, "known-p", Job([1, 2], 1), dict(_PREFILL)).done
    await send(decode, "known-d", Job([1, 2], 1), dict(known.params)).done
    await _control(world, prefill, prefill.core.pause_scheduler, "keep", False)
    for number, control in enumerate(_list_controls(decode.core)):
        name = f"d{number}"
        response = send(decode, name, Job(_draw_prompt(number), 3), known.params | {"transfer_id": name})
        await _reach(world, lambda name=name: decode.get_state(name) == "WAITING_FOR_REMOTE_KVS")
        await _control(world, decode, control)
        await _resume(decode)
        await response.done
    await _resume(prefill)


@_scenario(_ENGINE, replace(_DECODE, store_blocks=0))
async def loaded_request_loses_its_blocks_to_a_reset(world, send, prefill, decode):
    """The pause follows the end of the load, so the request has KV and its first token but has never run."""
    for clears in (False, True):
        prompt = _draw_prompt(int(clears))
        name = f"d{clears}"
        first = await send(prefill, f"p{clears}", Job(prompt, 1), dict(_PREFILL)).done
        response = send(decode, name, Job(prompt, 3), first.params)
        await _reach(world, lambda name=name: name in decode.scheduler.finished_recving_kv_req_ids)
        await _control(world, decode, decode.core.pause_scheduler, "keep", clears)
        await asyncio.sleep(0.1)
        await decode.call(decode.overwrite_free_blocks)
        await _resume(decode)
        await response.done
        _require(name in decode.failed_loads, False, "the failure of the load")
        _require(decode.first_starts[name], 0 if clears else len(prompt), "the KV with which it starts")


@_scenario(_ENGINE, _DECODE)
async def queued_request_of_a_paused_instance_releases_its_kv(world, send, prefill, decode):
    # This opens the channel, whose handshake runs on a thread that the simulation may start a second late.
    known = await send(prefill, "known-p", Job([1, 2], 1), dict(_PREFILL)).done
    await send(decode, "known-d", Job([1, 2], 1), dict(known.params)).done
    await _control(world, decode, decode.core.pause_scheduler, "keep", False)
    first = await send(prefill, "p", Job(_draw_prompt(0), 1), dict(_PREFILL)).done
    response = send(decode, "d", Job(_draw_prompt(0), 3), first.params)
    await asyncio.sleep(_MAX_SECONDS)
    _require(prefill.get_state("p"), None, "the prefill's state")
    await _resume(decode)
    await response.done


@_scenario(_ENGINE, _DECODE)
async def prefill_that_was_queued_during_an_update_is_declined_again(world, send, prefill, decode):
    known = await send(prefill, "known-p", Job([1, 2], 1), dict(_PREFILL)).done
    await send(decode, "known-d", Job([1, 2], 1), dict(known.params)).done
    await _control(world, prefill, prefill.core.pause_scheduler, "keep", False)
    name = {"transfer_id": "early"}
    first = send(prefill, "p", Job(_draw_prompt(0), 1), _PREFILL | name)
    response = send(decode, "d", Job(_draw_prompt(0), 3), known.params | name)
    await asyncio.sleep(0.1)
    await Operator(world)._update(prefill, 2, "reload")
    await response.done
    await _resume(prefill)
    await first.done
    await asyncio.sleep(_MAX_SECONDS)
    _require(prefill.get_state("p"), None, "the prefill's state")
