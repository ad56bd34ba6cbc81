"""Measures the time that the connector takes from vLLM's engine thread on the emulated device.

It sums all scheduler and worker hooks in each step, and reports medians over the prompts. CUDA's cost of recording an event is
not included, nor is the sleep of steps that have nothing to compute.
"""

import argparse
import asyncio
import json
import os
import random
import tempfile
from pathlib import Path
from statistics import mean, median

from tests.support.daemons import eventually
from tests.support.tiny_models import VOCAB_SIZE, tiny_llama
from tests.vllm.support.device_pair import device_pair

BLOCK_TOKENS = 32  # the smallest that vLLM's CPU kernel supports


async def measure(args, folder):
    """Return, for each instance, the steps of each prompt after one for warm-up."""
    max_tokens = args.tokens + 64
    shape = {"num_hidden_layers": args.layers, "num_attention_heads": 1, "num_key_value_heads": 1, "head_dim": 32}
    model = tiny_llama(folder / "model", max_position_embeddings=max_tokens, **shape)
    num_blocks = 10 * args.tokens // BLOCK_TOKENS
    options = {
        "overrides": {"max_model_len": max_tokens, "max_num_batched_tokens": args.chunk, "num_gpu_blocks_override": num_blocks},
        "staging_bytes": args.tokens * args.layers * 2 * 32 * 4,
        "gpu_module": "tests.vllm.support.plugins.timed_connector",
    }
    flags = ["--store-bytes=128MiB"] if args.store else []
    rng = random.Random(0)
    prompts = {"prefill": [], "decode": []}
    async with device_pair(os.environ["KVFERRY_VLLM_PYTHON"], model, folder, BLOCK_TOKENS, *flags, **options) as pair:
        for _ in range(args.prompts + 1):
            await pair.ask(rng.choices(range(VOCAB_SIZE), k=args.tokens), 8)
            await eventually(pair.all_free, "all blocks are free", 60)
            for name, seen in prompts.items():
                lines = getattr(pair, name).log.read_text().split("connector step:")[1 + sum(map(len, seen)) :]
                seen.append([json.loads(line.partition("\n")[0]) for line in lines])
        handoffs = (await pair.source.status()).handoffs
        if not handoffs or "hand-off failed" in pair.decode.log.read_text():
            raise SystemExit("a hand-off failed, so the times are meaningless")
    return {name: seen[1:] for name, seen in prompts.items()}


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tokens", type=int, default=8192, help="tokens per prompt")
    parser.add_argument("--chunk", type=int, default=2048, help="tokens per prefill step")
    parser.add_argument("--prompts", type=int, default=7)
    parser.add_argument("--layers", type=int, default=4)
    parser.add_argument("--store", action="store_true", help="also write the prompts to the KV store")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        results = asyncio.run(measure(args, Path(folder)))
    for name, prompts in results.items():
        computing = [[step for step in steps if not step["is_idle"]] for steps in prompts]
        cpu, wall = (1e3 * median(mean(step[key] for step in steps) for steps in computing) for key in ("cpu", "wall"))
        worst = sorted((max(steps, key=lambda step: step["cpu"]) for steps in prompts), key=lambda step: step["cpu"])
        typical = worst[len(worst) // 2]
        hooks = sorted(typical["hooks"].items(), key=lambda item: -item[1])[:4]
        print(f"{name}:\n  per computing step: {cpu:.2f} ms CPU, {wall:.2f} ms elapsed")
        print(f"  costliest step of a prompt: {1e3 * typical['cpu']:.2f} ms CPU (maximum {1e3 * worst[-1]['cpu']:.2f})")
        print("    " + ", ".join(f"{hook} {1e3 * seconds:.2f}" for hook, seconds in hooks))
        print(f"  waits for the device: {sum(step['waits'] for steps in prompts for step in steps)}")


if __name__ == "__main__":
    main()
