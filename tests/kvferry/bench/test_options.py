"""Spellings, warnings and errors of the benchmark options."""

import pytest

from kvferry.bench.transfer.config import BenchPeer
from kvferry.bench.vllm.config import VllmSetup
from kvferry.cli import main
from kvferry.cli.benches import _BENCHES
from kvferry.common.options import parse
from kvferry.types import Path
from tests.benchmarks.runner import BENCHMARKS


@pytest.mark.parametrize(
    ("name", "flag", "field", "value"),
    [
        ("transfer", "--baseline", "limit", True),
        ("transfer", "--limit", "limit", True),
        ("transfer", "--paths=TCP, shm", "paths", (Path.TCP, Path.SHM)),
        ("transfer", "--peer=NIXL_tuned", "peer", (BenchPeer.NIXL_TUNED,)),
        ("transfer", "--sizes=4k, 1 MiB,", "sizes", (4096, 1 << 20)),
        ("handoff", "--compute-ms=500us", "compute_ms", 0.5),
        ("eviction", "--ttl=10m", "ttl", 600),
        ("eviction", "--blocks=1k", "blocks", (1024,)),
        ("directory", "--blocks=1e6", "blocks", 1_000_000),
        ("directory", "--against=gRPC, redis://Host", "against", ("grpc", "redis://Host")),
        ("directory", "--against=redis+sentinel://:p,w@a:1,b:2/m,grpc", "against", ("redis+sentinel://:p,w@a:1,b:2/m", "grpc")),
        ("reuse", "--tokens=128, 2K", "tokens", (128, 2048)),
        ("vllm", "--vary=50%", "vary", 0.5),
        ("vllm", "--warm-cache", "known", True),
        ("vllm", "--against=Kvferry_Control", "against", (VllmSetup.KVFERRY_CONTROL,)),
    ],
)
def test_benchmark_options_accept_unit_suffixes_mixed_case_and_comma_separated_lists(name, flag, field, value):
    config = parse((_BENCHES | BENCHMARKS)[name].config, [flag], {"KVFERRY_TRACE": "trace"}, prog=name)
    assert getattr(config, field) == value


@pytest.mark.parametrize("flags", ["--sweep --peer=nixl", "--paths=shm --peer=mooncake", "--paths=rdma --baseline"])
def test_transfer_benchmark_warns_about_an_option_that_has_no_effect(flags, capsys):
    parse(_BENCHES["transfer"].config, flags.split(), {}, prog="transfer")
    assert "has no effect" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("evict", "unknown benchmark 'evict'"),
        ("reuse --prefill=1", "--prefill must be at least 2"),
        ("reuse --tokens=", "--tokens needs at least one value"),
        ("turns --engine=reference", "--engine"),
        ("turns --apis=", "--apis needs at least one value"),
        ("turns --cached-tokens=100", "--cached-tokens must be at least 2000"),
        ("vllm --output-tokens=1", "--output-tokens must be at least 2"),
        ("vllm --vary=100%", "less than 1"),
    ],
)
def test_invalid_benchmark_arguments_exit_with_status_2_and_name_the_problem(arguments, message, capsys):
    assert main(["bench", *arguments.split()]) == 2
    assert message in capsys.readouterr().err
