"""``bench store --paths`` reads prefixes from a second sidecar, and accepts only real reads over the chosen path."""

import json

import pytest

from kvferry.bench import validation
from kvferry.cli import main
from kvferry.errors import InternalError
from kvferry.kvstore.machine_memory import Available
from tests.benchmarks.runner import run_benchmark
from tests.benchmarks.store.prefix_sources import Sidecars


@pytest.mark.slow
def test_prefixes_are_read_beside_a_socket_and_a_local_hit_is_not_accepted(capsys, monkeypatch):
    check_path = Sidecars.check_path
    num_checks = 0

    def hit_locally_in_the_last_round(sidecars):
        nonlocal num_checks
        num_checks += 1
        check_path(sidecars)
        if num_checks == 2:
            sidecars.fetch(["1-0"])
            with pytest.raises(InternalError, match=r"did not fetch .* over tcp"):
                check_path(sidecars)

    monkeypatch.setattr(Sidecars, "check_path", hit_locally_in_the_last_round)
    assert run_benchmark(["store", "--paths=tcp", "--sizes=64KiB", "--totals=1,200KiB", "--rounds=1", "--json"]) == 0
    rows = json.loads(capsys.readouterr().out)
    assert num_checks == 2
    assert [(row["path"], row["total_bytes"]) for row in rows] == [("tcp", 64 << 10), ("tcp", 256 << 10)]
    assert all(row["gbps"]["kvferry"] > 0 and row["gbps"]["socket"] > 0 for row in rows)


def test_a_block_size_that_fits_no_layout_is_refused(capsys):
    assert run_benchmark(["store", "--paths=tcp", "--sizes=1000"]) != 0
    assert "multiples of 1KiB" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("command", "hint"),
    [
        ("store --paths=tcp --totals=256MiB", "Lower --totals or --sizes."),
        ("store --sizes=4KiB,4MiB --total=1MiB", "Lower --total, --sizes or --batch."),
        ("store --total=256MiB --against=kvferry-mooncake", "Lower --total, --sizes or --batch."),
        ("handoff --paths=tcp --totals=512MiB", "Lower --totals or --staging-bytes"),
    ],
)
def test_run_is_refused_if_one_copy_of_its_data_fits_in_memory_but_not_all(command, hint, capsys, monkeypatch):
    monkeypatch.setattr(validation, "available_memory", lambda: Available(1 << 30, "the memory cgroup /pod"))
    status = run_benchmark(command.split()) if command.startswith("store") else main(["bench", *command.split()])
    assert status == 2
    error = capsys.readouterr().err
    assert "the memory cgroup /pod allows 1.0 GiB" in error
    assert hint in error
