"""Measures how long an audit of 100,000 tokens keeps one rank of an SGLang decode scheduler at TP8 busy in each step.

It runs in SGLang's environment, on SGLang's pools in host memory, so the times include the kernels' work. Tokens share slots.
"""

import gc
import pickle
import time
from array import array
from statistics import median

import torch
from sglang.srt.configs import mamba_utils
from sglang.srt.mem_cache import memory_pool as pools
from sglang.srt.runtime_context import get_context

from kvferry.common.protocol.audits import VERSION, Action, Engine, Order, Sketch
from kvferry.workers.audit.jobs import advance
from kvferry.workers.sglang.audit.layers import Prompt
from kvferry.workers.sglang.audit.reading import Reading, join_shares
from kvferry.workers.sglang.audit.sketcher import Sketcher
from tests.sglang.cache.state_handoffs import Rank

TP_SIZE = 8
NUM_TOKENS = 100_000
NUM_ROUNDS = 3
_POOL = {"size": 4096, "page_size": 16, "device": "cpu", "dtype": torch.bfloat16, "enable_memory_saver": False}


def make_llama():
    return pools.MHATokenToKVPool(**_POOL, head_num=1, head_dim=128, layer_num=80)


def make_qwen():
    sizes = {"intermediate_size": 4096, "n_groups": 16, "num_heads": 32, "head_dim": 128, "state_size": 128, "conv_kernel": 4}
    shape = mamba_utils.Mamba2StateShape.create(tp_world_size=TP_SIZE, conv_shard_groups=(2048, 2048, 4096), **sizes)
    layers = [layer for layer in range(48) if layer % 4 != 3]
    params = mamba_utils.Mamba2CacheParams(shape=shape, layers=layers)
    states = pools.MambaPool(size=1, spec_state_size=0, cache_params=params, mamba_layer_ids=layers, device="cpu")
    attention = {"head_num": 1, "head_dim": 256, "full_attention_layer_ids": list(range(3, 48, 4))}
    return pools.HybridLinearKVPool(**_POOL, mamba_pool=states, **attention)


def measure(times, function, *arguments):
    started = time.thread_time()
    result = function(*arguments)
    times.append(time.thread_time() - started)
    return result


def start(sketcher, prompt):
    reading = Reading(Sketch(Engine(16, 1, 1, 1)), prompt, 0)
    capture = sketcher.capture(prompt, is_running=True)
    reading.watch_slots()
    reading.job.digest(sketcher.list_rows(capture))
    reading.job.sketch(sketcher.list_pages(capture))
    return reading


def reply(reading):
    """Build and pickle a reply, as if all ranks had sent this one's share. Return whether more follow."""
    order = Order(Action.COLLECT, "", VERSION)
    sent = pickle.dumps(reading.take_share(order, TP_SIZE))
    share = join_shares([pickle.loads(sent) for _ in range(TP_SIZE)])  # noqa: S301
    assert not share.obstacle, share.obstacle
    fields = reading.reply.encode(order, reading.header, share.records, share.has_more)
    pickle.dumps(fields)
    return "has_more" in fields


def audit(sketcher, token):
    """Return the seconds of the start, of each step and of each reply."""
    prompt = Prompt(array("q", [token]) * NUM_TOKENS, torch.arange(NUM_TOKENS, dtype=torch.int32) % _POOL["size"], 0, 1)
    starts = []
    steps = []
    replies = []
    reading = measure(starts, start, sketcher, prompt)
    while not reading.job.is_done:
        measure(steps, advance, [reading.job])
    while measure(replies, reply, reading):
        pass
    return starts, steps, replies


def main():
    print("| Model | Steps | Start | Median step | Longest step | Longest reply |\n|---|---|---|---|---|---|")
    for name, make_pool in {"Llama 70B": make_llama, "Qwen3-Next": make_qwen}.items():
        rank = Rank(0, TP_SIZE, make_pool())
        sketcher = Sketcher(rank.registered, rank.geometry, 0, 0, 0)
        gc.freeze()
        rounds = [audit(sketcher, token) for token in range(NUM_ROUNDS)]
        starts, steps, replies = (list(map(median, zip(*each, strict=False))) for each in zip(*rounds, strict=True))
        times = (f"{1000 * seconds:.1f} ms" for seconds in (starts[0], median(steps), max(steps), max(replies)))
        print("|", " | ".join((name, str(len(steps)), *times)), "|", flush=True)


if __name__ == "__main__":
    with get_context().override_server_args(device="cpu"):
        main()
