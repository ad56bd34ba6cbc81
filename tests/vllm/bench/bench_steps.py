"""Measures the CPU time of a decode instance's engine thread per step, with kvferry and with tuned NIXL.

Eight clients keep sending prompts, so the steps include the start and the end of hand-offs. The setups take turns in short
rounds, in rotating order. A second copy of NIXL shows how much two equal engines differ.
"""

import argparse
import asyncio
import tempfile
from itertools import cycle, permutations
from pathlib import Path
from statistics import mean, median, stdev

from tests.support.tiny_models import tiny_llama
from tests.vllm.support.fleet import make_prompts
from tests.vllm.support.step_rig import start_routes

CONCURRENCY = 8
SETUPS = ("kvferry", "nixl", "nixl-control")


async def run_round(route, number, args):
    """Return the mean CPU time of the round's steps, that of the connector's hooks in them, and their mean batch size."""

    async def send(client):
        for prompt in make_prompts(f"{number} {client}", args.prompts, args.input_tokens):
            await route.generate(prompt, args.output_tokens + client)

    num_earlier = len(route.read_records())
    await asyncio.gather(*map(send, range(CONCURRENCY)))
    steps = route.read_records()[num_earlier:]
    return [mean(step[name] for step in steps) for name in ("cpu", "hooks", "batch")]


async def measure(args, folder):
    model = args.model or tiny_llama(folder / "tiny", head_dim=32)
    async with start_routes(model, folder, "TimingScheduler", SETUPS) as routes:
        rounds = [
            {name: await run_round(routes[name], number, args) for name in order}
            for number, order in zip(range(args.rounds + 1), cycle(permutations(SETUPS)))
        ]
        if await routes["kvferry"].decode.read_counter("kvferry_lost_prompts"):
            raise SystemExit("a hand-off failed, so the times are meaningless")
    return rounds[1:]  # The first round warms up.


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", type=Path, help="a model directory; by default a tiny Llama")
    parser.add_argument("--rounds", type=int, default=36)
    parser.add_argument("--prompts", type=int, default=2, help="prompts per client and round")
    parser.add_argument("--input-tokens", type=int, default=512)
    parser.add_argument("--output-tokens", type=int, default=64)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        rounds = asyncio.run(measure(args, Path(folder)))
    for name in SETUPS:
        step, hooks, batch = (median(each[name][column] for each in rounds) for column in range(3))
        print(f"{name}: {1e3 * step:.2f} ms per step of {batch:.2f} requests, of which {1e6 * hooks:.0f} us in the connector")
    for name in ("kvferry", "nixl-control"):
        ratios = [each[name][0] / each["nixl"][0] for each in rounds]
        margin = f" ± {2 * stdev(ratios) / len(ratios) ** 0.5:.3f}" if len(ratios) > 1 else ""
        print(f"{name} / nixl: {mean(ratios):.3f}{margin} per step")


if __name__ == "__main__":
    main()
