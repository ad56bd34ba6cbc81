"""The same calls on Mooncake's wheel, on our API and on the model that the quick suite uses."""

from contextlib import ExitStack

import numpy as np
import pytest

from kvferry.bench.store import contenders
from tests.workers.mooncake.mooncake_calls import Model, compare


@pytest.fixture
def real_store(monkeypatch):
    """A client of a real master, whose leases outlast the test, and of a separate store process."""
    start_server = contenders._start_server

    def start_with_long_leases(stack, command, address):
        start_server(stack, command + ["--default_kv_lease_ttl=1h"] * command[0].endswith("master"), address)

    monkeypatch.setattr(contenders, "_start_server", start_with_long_leases)
    buffer = np.zeros((1, 4096), np.uint8)
    with ExitStack() as stack:
        yield contenders.Mooncake(stack, buffer, is_local=False)._store


def test_random_store_api_calls_give_the_same_results_on_kvferry_as_on_mooncake(real_store, open_mooncake, run_seed):
    ours = open_mooncake()
    for seed in range(run_seed, run_seed + 50):
        compare(seed, real_store, ours, Model())
