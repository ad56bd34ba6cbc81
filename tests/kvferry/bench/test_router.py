"""``kvferry bench router``: its prefix cache, its protocol check and a small complete run."""

import json
from itertools import islice

import aiohttp
import pytest

from kvferry.bench.router.engine import MockEngine
from kvferry.bench.router.routers import RouterProcess
from kvferry.bench.router.workload import PrefixCache, generate_chats
from kvferry.cli import main
from kvferry.errors import PeerUnavailableError


def test_cache_matches_whole_blocks_with_the_same_prefix():
    cache = PrefixCache()
    assert cache.admit("a" * 16 + "b" * 24) == 0
    assert cache.admit("a" * 16 + "b" * 40) == 32
    assert cache.admit("a" * 16 + "b" * 16) == 16
    assert cache.admit("b" * 40) == 0


def test_cache_evicts_the_end_of_the_least_recent_prompt():
    cache = PrefixCache(4)
    assert [cache.admit(prompt) for prompt in ("a" * 49, "b" * 33, "a" * 49, "b" * 33)] == [0, 0, 32, 16]


def test_chats_depend_only_on_the_seed():
    first, again, other = (list(islice(generate_chats(seed), 3)) for seed in (0, 0, 1))
    assert first == again != other


async def test_decode_without_prefill_fails_the_benchmark():
    async with MockEngine({}).serve() as engine, aiohttp.ClientSession(engine.url) as session:
        with pytest.raises(PeerUnavailableError, match="without a matching prefill"):
            await RouterProcess("direct", 0, session).complete(next(generate_chats(0))[0])


@pytest.mark.slow
def test_small_run_reports_hit_ratio_and_load_balance(capsys):
    flags = "--rounds=1 --chats=1 --streams=2 --output-tokens=3 --instances=6 --decisions=20 --long-tokens=5000 --json"
    assert main(["bench", "router", *flags.split()]) == 0
    result = json.loads(capsys.readouterr().out)
    [row] = result["rows"]
    [best] = result["best_hit_ratios"]
    assert 0 < row["hit_ratio"] == best < 1  # A lone chat stays on one prefill instance.
    assert (row["router"], row["busiest_share"], result["fleet"]["instances"]) == ("kvferry", 1, 6)
    assert [(name, len(each)) for name, each in result["long_turn_cpu_ms"].items() if min(each) > 0] == [
        ("kvferry", 1),
        ("kvferry with exact routing", 1),
    ]
    assert [each["instances"] for each in result["decisions"] if each["placement"] == "joint"] == [6, 6, 64, 64]


@pytest.mark.parametrize(("flag", "message"), [("--instances=1", "at least 2"), ("--vllm-router=./absent", "not an executable")])
def test_invalid_options_are_refused(flag, message, capsys):
    assert main(["bench", "router", flag]) == 2
    assert message in capsys.readouterr().err
