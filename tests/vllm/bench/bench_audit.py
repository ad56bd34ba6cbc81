"""Measures what the continuous audit costs on a real vLLM pair, for audited requests and for all others.

Three routers share the pair and alternate by round: one without audits, one that samples but never draws a request, and one that
audits every request. Times are CPU time of the router, the engines and their sidecars.
"""

import argparse
import asyncio
import contextlib
import os
import tempfile
import timeit
from pathlib import Path
from statistics import median
from types import SimpleNamespace

import torch

from kvferry.config import UpConfig
from kvferry.workers.models import resolve_model
from tests.fakes.audited_engine import AuditedEngine, FullAttentionSpec
from tests.fakes.verify import ADMIN_KEY
from tests.fakes.vllm import router_process
from tests.support.process_table import list_descendants
from tests.vllm.support.deployment import Deployment, start
from tests.vllm.support.fleet import Server, make_prompts
from tests.vllm.support.servers import get_pid, managed_config, ready

RATES = {"off": 0, "unaudited": 1e-12, "audited": 1}
RECOMMENDED_RATE = 0.005


def time_hooks():
    """Return the seconds that the engine's hooks take for a request without an order, and for a step."""
    engine = AuditedEngine([(FullAttentionSpec(block_size=16), [torch.zeros(2, 1, 16, 8)])])
    scheduler = engine.scheduler
    sketcher = engine.rank
    request = SimpleNamespace(request_id="id", kv_transfer_params={"do_remote_decode": True})

    def serve():
        return scheduler.add_request(request), scheduler.note_lookup(request, 0), scheduler.finish_request(request)

    def step():
        return scheduler.plan(None), sketcher.sketch(), sketcher.take_sketches(), scheduler.apply(())

    return [timeit.timeit(each, number=100_000) / 100_000 for each in (serve, step)]


def read_cpu_seconds(parent):
    stats = (Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in list_descendants(parent))
    return sum(int(fields[11]) + int(fields[12]) for fields in stats) / os.sysconf("SC_CLK_TCK")


async def run_round(router, name, prefill, prompts):
    """Return the CPU time per request of all processes, and of the prefill instance's engine and sidecar."""

    async def count_audits():
        lines = (await router.http.get("/metrics")).text.splitlines()
        return next(float(line.split()[1]) for line in lines if line.startswith('kvferry_audits_total{outcome="right"}'))

    before = read_cpu_seconds(os.getpid()), read_cpu_seconds(get_pid(prefill.url))
    for prompt in prompts:
        num_audits = name == "audited" and await count_audits()
        await router.complete(prompt, max_tokens=2)
        async with asyncio.timeout(300):
            while name == "audited" and await count_audits() == num_audits:  # noqa: ASYNC110 - remote state
                await asyncio.sleep(0.25)
    after = read_cpu_seconds(os.getpid()), read_cpu_seconds(get_pid(prefill.url))
    return [(end - begin) / len(prompts) for begin, end in zip(before, after, strict=True)]


async def measure(args, folder):
    os.environ["KVFERRY_ADMIN_KEY"] = ADMIN_KEY
    model = resolve_model(args.model)
    async with contextlib.AsyncExitStack() as stack:
        deployment = Deployment(folder, stack)
        flags = ("--max-num-batched-tokens=1024",)
        prefill = await start(deployment, "prefill", model, managed_config("kv_producer", pool_bytes="512MiB"), *flags)
        decode = await start(deployment, "decode", model, managed_config("kv_consumer", pool_bytes="512MiB"), *flags)
        await ready([prefill.url, decode.url])
        routers = {}
        rounds = {name: [] for name in RATES}
        for name, rate in RATES.items():
            extra = f"--audit-rate={rate}", "--log-level=warning"
            routers[name] = Server(await stack.enter_async_context(router_process([prefill.url], [decode.url], extra=extra)))
        for number in range(args.rounds + 1):
            for name in RATES if number % 2 else reversed(RATES):
                prompts = make_prompts(f"{name} {number}", args.prompts, args.input_tokens)
                rounds[name].append(await run_round(routers[name], name, prefill, prompts))
        if await decode.read_counter("kvferry_received_prompts") < len(RATES) * (args.rounds + 1) * args.prompts:
            raise SystemExit("a hand-off failed, so the times are meaningless")
    return {name: each[1:] for name, each in rounds.items()}  # The first round warms up.


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default=UpConfig().model)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--prompts", type=int, default=2, help="prompts per round")
    parser.add_argument("--input-tokens", type=int, default=512)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        rounds = asyncio.run(measure(args, Path(folder)))
    totals = {name: [total for total, _ in each] for name, each in rounds.items()}
    for name, each in totals.items():
        print(f"{name}: {median(each):.2f} s per request ({min(each):.2f} to {max(each):.2f})")
    prefill_seconds = median(seconds for _, seconds in rounds["off"])
    ratio = (median(totals["audited"]) - median(totals["off"])) / prefill_seconds
    print(f"An audit costs {ratio:.2f} prefills of {prefill_seconds:.2f} s.")
    print(f"At --audit-rate {RECOMMENDED_RATE}, audits add at most {RECOMMENDED_RATE * ratio:.2%} to the time of prefill.")
    per_request, per_step = time_hooks()
    print(
        f"Without an order, the engine's hooks take {1e6 * per_request:.2f} us per request and {1e6 * per_step:.2f} us per step."
    )


if __name__ == "__main__":
    main()
