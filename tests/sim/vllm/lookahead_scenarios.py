"""Fixed schedules for engines with an EAGLE or MTP drafter, whose KV depends on later tokens."""

from dataclasses import replace
from unittest import mock

from tests.sim.vllm.clients import Job
from tests.sim.vllm.scenarios import _DECODE, _ENGINE, _PREFILL, _PROMPT, _require, _scenario
from tests.vllm.cache.gpu_configs import Config


def _make_pair(config, lookahead):
    return [replace(each, config=config, lookahead=lookahead) for each in (_ENGINE, _DECODE)]


async def _count_stored(world, send, engine, prompt):
    """Serve a prompt, leave it only in the store, and return the length of its hit."""
    name = f"r{len(engine.first_starts)}"
    await send(engine, name, Job(prompt, 1)).done
    await world.settle()
    _require(await engine.call(engine.core.reset_prefix_cache), True, "the reset")
    return engine.first_starts[name]


async def _store_as_released(world, send, engine, prompt):
    with mock.patch.object(engine.connectors[0]._scheduler.side.store.chains, "lookahead", 0, create=True):
        await _count_stored(world, send, engine, prompt)


async def _hand_off(send, prefill, decode, prompt):
    """Return the number of prompt tokens that the decode instance computes."""
    first = await send(prefill, f"p{len(prompt)}", Job(prompt, 1), dict(_PREFILL)).done
    second = await send(decode, f"d{len(prompt)}", Job(prompt, 6), first.params).done
    return len(prompt) - decode.first_starts[second.name]


@_scenario(replace(_ENGINE, lookahead=1))
async def branches_keep_their_own_draft_kv(world, send, engine):
    branch = _PROMPT[:16] + _PROMPT[100:140]
    prompts = _PROMPT[:56], branch, branch, _PROMPT[:56], _PROMPT[:17] + branch, _PROMPT[:48]
    hits = [await _count_stored(world, send, engine, each) for each in prompts]
    _require(hits, [0, 0, 48, 48, 16, 32], "the hits")


@_scenario(replace(_ENGINE, lookahead=1), has_remote_ranks=True)
async def branches_keep_their_own_draft_kv_on_another_host(world, send, engine):
    await branches_keep_their_own_draft_kv(world, send, engine)


@_scenario(replace(_ENGINE, lookahead=1))
async def blocks_without_lookahead_hit_and_are_stored_again(world, send, engine):
    await _store_as_released(world, send, engine, _PROMPT[:100])
    prompts = _PROMPT[:16] + [7] * 20, _PROMPT[:48] + [7] * 20, _PROMPT[:100], _PROMPT[:100]
    hits = [await _count_stored(world, send, engine, each) for each in prompts]
    _require(hits, [0, 32, 80, 96], "the hits")


@_scenario(replace(_ENGINE, config=Config("sliding"), lookahead=1))
async def windows_without_lookahead_hit(world, send, engine):
    await _store_as_released(world, send, engine, _PROMPT[:100])
    hits = [await _count_stored(world, send, engine, _PROMPT[:100]) for _ in range(2)]
    _require(hits, [80, 96], "the hits")


@_scenario(replace(_ENGINE, config=Config("gdn"), lookahead=1))
async def states_without_lookahead_hit(world, send, engine):
    prompt = list(range(3 * engine.unit_tokens + 5))
    await _store_as_released(world, send, engine, prompt)
    hits = [await _count_stored(world, send, engine, prompt) for _ in range(2)]
    _require(hits, [3 * engine.unit_tokens] * 2, "the hits")


@_scenario(*_make_pair(Config("gdn"), 1))
async def draft_kv_of_a_shortened_prefill_follows_the_prompt(world, send, prefill, decode):
    _require(await _hand_off(send, prefill, decode, _PROMPT[:40]), 1, "the computed part")


@_scenario(*_make_pair(Config(), 3))
async def provisional_draft_kv_is_recomputed(world, send, prefill, decode):
    for length in (3, 33, 50, 51):
        _require(await _hand_off(send, prefill, decode, _PROMPT[:length]), 3, "the computed part")


@_scenario(*_make_pair(Config("sliding", lookahead=4), 4))
async def provisional_draft_kv_in_windows_is_recomputed(world, send, prefill, decode):
    for length in (6, 58, 59, 60, 61, 99):
        _require(await _hand_off(send, prefill, decode, _PROMPT[length : 2 * length]), 6, "the computed part")
