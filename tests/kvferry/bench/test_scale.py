"""``kvferry bench scale``. The command fails unless peer reads hit, the directory recovers and the erase empties the store."""

import json

import pytest

from kvferry.bench.scale.results import HOST_BLOCKS, Cost, SizeResult, project_directory, project_seconds, summarize
from kvferry.cli import main


def make_result(blocks, **seconds):
    costs = {name: Cost(each, 0, 0, 0, 0, noise_seconds=0.1) for name, each in seconds.items()}
    return SizeResult(64 * blocks, blocks, costs, stored_blocks=blocks, directory_bytes=5000 + 3 * blocks)


def test_projection_follows_the_slope_and_ignores_noise():
    by_size = {100: make_result(100, erase=2.0, start=0.6), 300: make_result(300, erase=4.0, start=0.7)}
    assert project_seconds(by_size, 1300) == pytest.approx({"erase": 14.0, "start": 0.7})
    directory = project_directory(list(by_size.values()))
    assert directory["memory_bytes_per_block"] == pytest.approx(3)
    assert directory["fleet_memory_bytes"] == pytest.approx(3 * 100 * HOST_BLOCKS)
    assert project_seconds({100: by_size[100]}, 1300) == {}


def test_rounds_give_the_median_time_and_the_longest_stall():
    rounds = [Cost(seconds, 0, 0, stall, 0) for seconds, stall in ((1, 0.1), (9, 0.2), (2, 0.7))]
    assert summarize(rounds) == Cost(2, 0, 0, 0.7, 0, noise_seconds=4)


@pytest.mark.slow
@pytest.mark.extended
def test_scale_benchmark_measures_every_operation_on_real_processes(capsys):
    assert main(["bench", "scale", "--sizes=", "--blocks=8192", "--rounds=2", "--json"]) == 0
    [result] = json.loads(capsys.readouterr().out)["by_blocks"]
    assert {"start", "first_put", "first_peer_read", "erase_full_tenant", "resync", "drain"} < result["costs"].keys()
    assert all(cost["seconds"] > 0 for cost in result["costs"].values())
    assert result["stored_blocks"] > 7000
    assert result["migrated_blocks"] > 3000
    assert result["resync_bytes"] > 0
