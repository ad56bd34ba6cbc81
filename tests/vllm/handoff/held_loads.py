"""Plays two ranks whose direct load fails to vLLM's own scheduler, allocator and aggregator, and pickles what they do.

Runs in vLLM's environment. The arguments are a model directory and the output file.
"""

import pickle
import sys
from collections import deque
from itertools import chain, count
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

from vllm import EngineArgs, SamplingParams
from vllm.config import KVTransferConfig
from vllm.distributed.kv_transfer.kv_connector.utils import KVOutputAggregator
from vllm.utils.hashing import sha256
from vllm.v1.core import kv_cache_utils
from vllm.v1.core.sched.async_scheduler import AsyncScheduler
from vllm.v1.core.sched.scheduler import Scheduler
from vllm.v1.outputs import KVConnectorOutput, ModelRunnerOutput
from vllm.v1.request import Request, RequestStatus
from vllm.v1.structured_output import StructuredOutputManager

from kvferry.workers.vllm.connector import KvferryConnector, RankHandshake
from kvferry.workers.vllm.identity.weights import Origin, WeightIdentity, WeightReport
from kvferry.workers.vllm.messages.params import Source, build_response_params
from kvferry.workers.vllm.metadata import LoadHold, SidecarStatus
from kvferry.workers.vllm.worker_side import RankReport
from tests.vllm.cache.gpu_caches import CONNECTOR, configure, plan_cache
from tests.vllm.cache.gpu_configs import NUM_BLOCKS
from tests.vllm.cache.gpu_layers import make_layers
from tests.vllm.handoff.held_cases import HELD_LOADS

RANKS = range(2)
PROMPT = list(range(100))
NUM_CACHED = 32


class EngineCore:
    """A scheduler whose steps compute nothing. ``used`` collects the blocks of all requests that it has run."""

    # The connector finds this object on the stack, and wraps these.
    collective_rpc = resume_scheduler = reset_prefix_cache = add_lora = print

    def __init__(self, engine, case):
        self.vllm_config = engine
        configure(engine, case.config)
        engine.kv_transfer_config = KVTransferConfig(
            **CONNECTOR,
            kv_load_failure_policy="fail" if case.ending == "fail" else "recompute",
            kv_connector_extra_config={"device_path": "rdma"},
        )
        engine.scheduler_config.async_scheduling = case.is_async
        cache, _ = plan_cache(engine, case.config, make_layers(case.config))
        engine.cache_config.num_gpu_blocks = cache.num_blocks
        block_size, hashed = kv_cache_utils.resolve_kv_cache_block_sizes(cache, engine)
        create = AsyncScheduler if case.is_async else Scheduler
        self.scheduler = create(engine, cache, StructuredOutputManager(engine), block_size=block_size, hash_block_size=hashed)
        identity = WeightIdentity(Origin.VERSION, "1")
        self.scheduler.connector.set_xfer_handshake_metadata(
            {rank: RankHandshake({rank: SidecarStatus("d:1", False)}, (WeightReport(rank, identity),)) for rank in RANKS}
        )
        self.pool = self.scheduler.kv_cache_manager.block_pool
        self.plans = []
        self.used = set()
        self._hasher = kv_cache_utils.get_request_block_hasher(hashed, sha256)
        self._aggregator = KVOutputAggregator(len(RANKS))
        self._in_flight = deque()
        self._num_ahead = int(case.is_async)
        self._numbers = count()

    def add(self, tokens, params=None):
        sampling = SamplingParams(max_tokens=3, ignore_eos=True, extra_args=params and {"kv_transfer_params": params})
        request = Request(f"r{next(self._numbers)}", list(tokens), sampling, None, block_hasher=self._hasher)
        self.scheduler.add_request(request)
        return request

    def step(self, reports=None):
        """Schedule a step, and complete the oldest one with each rank's ``KVConnectorOutput`` in ``reports``."""
        step = self.scheduler.schedule()
        self.plans += filter(None, [step.kv_connector_metadata.plan])
        names = list(step.num_scheduled_tokens)
        self.used.update(*chain.from_iterable(map(self.scheduler.kv_cache_manager.get_block_ids, names)))
        requests = map(self.scheduler.requests.get, names)
        self._in_flight.append((step, names, [[1] * (each.num_computed_tokens >= each.num_tokens) for each in requests]))
        if len(self._in_flight) > self._num_ahead:
            step, names, tokens = self._in_flight.popleft()
            output = ModelRunnerOutput(req_ids=names, sampled_token_ids=tokens, **self._index(names))
            others = [SimpleNamespace(kv_connector_output=(reports or {}).get(rank)) for rank in RANKS]
            output.kv_connector_output = others[0].kv_connector_output
            self.scheduler.update_from_output(step, self._aggregator.aggregate([output, *others[1:]]))

    def run(self, *requests):
        for _ in range(200):
            self.step()
            if all(request.is_finished() for request in requests):
                break
        self.step()

    def refill(self):
        """Pass requests through the cache until every block that vLLM can allocate has been used."""
        self.run(*[self.add([1000 + next(self._numbers)] * len(PROMPT)) for _ in range(NUM_BLOCKS // 2)], self.add(PROMPT))

    def count_unavailable(self):
        return NUM_BLOCKS - 1 - self.pool.get_num_free_blocks()

    @staticmethod
    def _index(names):
        is_needed = "req_id_to_index" in ModelRunnerOutput.__dataclass_fields__
        return {"req_id_to_index": {name: index for index, name in enumerate(names)}} if is_needed else {}


def report(*, held=(), released=(), received=(), failed=()):
    news = RankReport(held=tuple(held), released=tuple(released))
    return KVConnectorOutput(finished_recving=set(received), failed_recving=set(failed), kv_connector_worker_meta=news)


def play(vllm_config, case):
    """Fail a load on rank 0, and some steps later on rank 1. The ranks in ``case.holders`` hold its blocks."""
    engine = EngineCore(vllm_config, case)
    seen = SimpleNamespace()
    engine.run(engine.add(PROMPT[: NUM_CACHED + 1]))
    request = engine.add(PROMPT, build_response_params(Source("p", ("p:1",), "transfer"), []))
    engine.step()
    [load] = chain.from_iterable(plan.loads for plan in engine.plans)
    name = load.request
    seen.blocks = load.blocks[-sum(load.num_missing) :]
    seen.num_cached = len(load.blocks) - len(seen.blocks)
    holds = {rank: [LoadHold(name, rank, seen.blocks)] * (rank in case.holders) for rank in RANKS}
    engine.used.clear()
    if case.ending == "abort":
        engine.scheduler.finish_requests(name, RequestStatus.FINISHED_ABORTED)
    for rank in RANKS:
        engine.refill()
        seen.is_aborted_on_other_ranks = any(name in plan.failed for plan in engine.plans)
        engine.step({rank: report(held=holds[rank], received=[name], failed=[name] * (case.ending != "abort"))})
    engine.run(request)
    seen.status = request.status.name
    seen.is_awake = []
    seen.num_unavailable = []
    for rank in case.holders or [0]:
        engine.refill()
        seen.used = set(engine.used)
        seen.is_awake.append(engine.scheduler.has_requests())
        seen.num_unavailable.append(engine.count_unavailable())
        engine.step({rank: report(released=holds[rank])})
    seen.is_awake.append(engine.scheduler.has_requests())
    seen.num_unavailable.append(engine.count_unavailable())
    return seen


if __name__ == "__main__":
    arguments = EngineArgs(model=sys.argv[1], max_model_len=128, num_gpu_blocks_override=NUM_BLOCKS, enforce_eager=True)
    config = arguments.create_engine_config()
    kv_cache_utils.init_none_hash(sha256)
    with patch.object(KvferryConnector, "is_on_gpu", return_value=True):
        Path(sys.argv[2]).write_bytes(pickle.dumps({case: play(config, case) for case in HELD_LOADS}))
