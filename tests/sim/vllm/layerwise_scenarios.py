"""Fixed schedules for requests that start while their prefix still arrives from the store."""

from concurrent.futures import Future
from dataclasses import replace
from itertools import count

from kvferry.errors import InternalError
from tests.sim.vllm.clients import Job
from tests.sim.vllm.scenarios import _ENGINE, _PROMPT, _reach, _require, _scenario, _store
from tests.vllm.cache.gpu_configs import Config

_LONG_ENGINE = replace(_ENGINE, config=Config(block=32))
_DELAY_SECONDS = 0.5


def _delay_last_layer(world, engine, *, fails):
    """Make the last piece of the next read wait, and then run or fail."""
    [worker] = engine.workers
    copier = worker.connector._worker.side._staging.copier
    upload = copier.upload
    numbers = count(1)

    def finish(future, *arguments):
        future.set_running_or_notify_cancel()
        if fails:
            future.set_exception(InternalError("cannot copy KV"))
        else:
            upload(*arguments).add_done_callback(lambda _: future.set_result(None))

    def upload_late(*arguments):
        if next(numbers) != len(worker.layer_names):
            return upload(*arguments)
        future = Future()
        world.loop.call_later(_DELAY_SECONDS, finish, future, *arguments)
        return future

    copier.upload = upload_late


async def _start_early(world, send, engine, *, fails):
    """Return a response whose read has been reported, although its last layer is missing."""
    await _store(world, send, engine, Job(_PROMPT, 5))
    engine.overwrite_free_blocks()
    _delay_last_layer(world, engine, fails=fails)
    began = world.loop.time()
    response = send(engine, "early", Job([*_PROMPT, 7], 5))
    await _reach(world, lambda: "early" in engine.scheduler.finished_recving_kv_req_ids)
    _require(world.loop.time() < began + _DELAY_SECONDS, True, "the early report")
    return response


@_scenario(_LONG_ENGINE)
async def step_waits_for_a_late_layer(world, send, engine):
    response = await _start_early(world, send, engine, fails=False)
    await response.done
    _require((engine.first_starts["early"], engine.num_starts["early"]), (192, 1), "the hit and the number of starts")


@_scenario(_LONG_ENGINE)
async def late_layer_fails_beside_a_request_with_the_same_prefix(world, send, engine):
    response = await _start_early(world, send, engine, fails=True)
    await send(engine, "other", Job([*_PROMPT, 8], 5)).done
    await response.done
    _require(engine.num_starts["early"], 2, "the number of starts")


@_scenario(_LONG_ENGINE)
async def request_is_aborted_before_its_last_layer(world, send, engine):
    await _start_early(world, send, engine, fails=False)
    engine.abort("early")
    await _reach(world, lambda: "early" not in engine.scheduler.requests)
    pool = engine.scheduler.kv_cache_manager.block_pool
    _require(pool.num_gpu_blocks - 1 - pool.get_num_free_blocks(), 192 // 32, "the number of held blocks")
