"""Plays agent sessions on plain SGLang servers, with kvferry and with SGLang's own router and stores.

``make bench-agents-sglang`` runs it.
"""

import argparse
import shlex
import tempfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

from tests.sglang.bench import agent_setups
from tests.sglang.support.servers import Servers, wait_for_instances
from tests.sglang.support.sessions import (
    GROWING,
    SMALL_HOST_POOL,
    Workload,
    compute_hit_ratio,
    compute_mean_ttft,
    count_computed,
    play,
)
from tests.support.tiny_models import tiny_llama

# The agents of `make bench-agents`, without their screenshots.
AGENTS = Workload(8, 2048, 4096, 6, (100, 1000), (16, 64), max_pause_seconds=0.5, num_fork_turns=2)
# By default the router takes the shared system prompt for a match, and can send all sessions to one server.
TUNED_ROUTER = "--cache-threshold=0.5 --balance-abs-threshold=4"
WARM_UP = Workload(6, 0, 300, 2, (300, 300), (4, 4))


def compare_pools(servers, options):
    workload = replace(AGENTS, num_sessions=options.sessions)
    seeds = range(options.seed, options.seed + options.rounds)
    cache = f"--max-total-tokens={options.cache_tokens}"
    single = agent_setups.start_single(servers)
    router, pool = agent_setups.start_pool(servers, cache)
    workers = agent_setups.start_mooncake_servers(servers, cache)
    peer = agent_setups.start_sglang_router(servers, workers, shlex.split(options.router_args))
    reference = sum(count_computed(play(single.wait().url, workload, seed)) for seed in seeds)
    single.kill()
    wait_for_instances(router, *pool)
    fronts = {"kvferry": router, "SGLang and Mooncake": peer}
    _play_together(fronts, WARM_UP, "warm-up")
    rounds = [_play_together(fronts, workload, seed) for seed in seeds]
    print(f"\n{options.sessions} agents on three servers with {cache}. One server with a large cache computes {reference:,}.")
    print(f"{'':24}{'computed':>10}{'ratio':>7}{'mean TTFT':>11}{'p90':>8}  mean of each round")
    for name in fronts:
        _show_pool(name, [each[name] for each in rounds], reference)


def _play_together(fronts, workload, seed):
    """Play the same sessions on all setups at once, so that they meet the same noise. Paced servers mostly sleep."""
    with ThreadPoolExecutor(len(fronts)) as threads:
        plays = {name: threads.submit(play, front.url, workload, seed) for name, front in fronts.items()}
    return {name: each.result() for name, each in plays.items()}


def _show_pool(name, rounds, reference):
    turns = [turn for each in rounds for turn in each]
    num_computed = count_computed(turns)
    p90 = sorted(turn.ttft for turn in turns)[len(turns) * 9 // 10]
    means = " ".join(f"{compute_mean_ttft(each):.2f}" for each in rounds)
    tokens = f"{num_computed:>10,}{num_computed / reference:>7.2f}"
    print(f"{name:24}{tokens}{compute_mean_ttft(turns):>9.2f} s{p90:>6.2f} s  {means}", flush=True)


def compare_small_host_pools(servers, options):
    fronts = {"file backend": agent_setups.start_with_file_store(servers, *SMALL_HOST_POOL)}
    fronts["kvferry, plain"] = agent_setups.start_instance(servers, "plain", "both", None, *SMALL_HOST_POOL)
    fronts["kvferry, fixed roles"] = router = servers.start_router("pair-router")
    prefill = agent_setups.start_instance(servers, "prefill", "prefill", router, *SMALL_HOST_POOL)
    decode = agent_setups.start_instance(servers, "decode", "decode", router, "--max-total-tokens=32768")
    wait_for_instances(router, prefill, decode)
    print(f"\n{GROWING.num_sessions} growing sessions with {' '.join(SMALL_HOST_POOL)}")
    print(f"{'':24}{'hits':>10}{'mean TTFT':>11}")
    for name, front in fronts.items():
        turns = play(front.wait().url, GROWING, options.seed)
        print(f"{name:24}{compute_hit_ratio(turns):>10.0%}{compute_mean_ttft(turns):>9.2f} s", flush=True)


COMPARISONS = {"pool": compare_pools, "host-pool": compare_small_host_pools}


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=COMPARISONS, help="run one of the two comparisons")
    parser.add_argument("--cache-tokens", type=int, default=16384, help="size of each server's KV cache")
    parser.add_argument("--sessions", type=int, default=AGENTS.num_sessions, help="number of agents")
    parser.add_argument("--router-args", default=TUNED_ROUTER, help="flags of sglang-router")
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--run-dir", type=Path, help="keep the logs in this new directory")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as temporary:
        directory = options.run_dir or Path(temporary)
        model = tiny_llama(directory / "model", max_position_embeddings=16384, num_hidden_layers=1)
        for name in [options.only] if options.only else COMPARISONS:
            (directory / name).mkdir()
            with Servers(directory / name, model) as servers:
                COMPARISONS[name](servers, options)


if __name__ == "__main__":
    main()
