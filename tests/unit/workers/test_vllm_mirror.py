"""Blocks cross between an engine's KV cache and its mirror in the host's memory, and nothing else does."""

from __future__ import annotations

import pytest
import torch

from kvferry.errors import ConfigError
from kvferry.types import BlockId, RequestId
from kvferry.workers.vllm import staging as mirror_module
from kvferry.workers.vllm.metadata import Load, Prompt, StepPlan
from kvferry.workers.vllm.params import Source
from kvferry.workers.vllm.staging import HostStaging
from kvferry.workers.vllm.store_planner import BlockSpan, StorePlan

LAYERS, BLOCKS, SIZE = 3, 12, 4
R, S = RequestId("r"), RequestId("s")
SOURCE = Source("engine", ("h:1",), S)
GROUPS = (("0", "1", "2"), ("a", "b"))
"""Layers of the second lie where the first ones of the first do."""


@pytest.fixture(params=["cpu", "cuda"])
def caches(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> dict[str, torch.Tensor]:
    monkeypatch.setattr(mirror_module, "_MAX_BYTES", 500)  # two blocks of a layer at once
    if request.param == "cuda" and not torch.cuda.is_available():
        pytest.skip("needs a GPU")
    storage = torch.arange(LAYERS * BLOCKS * 2 * SIZE * 6, dtype=torch.float32, device=request.param)
    layers = storage.view(LAYERS, BLOCKS, 2, SIZE, 6)
    return {name: layers[place] for group in GROUPS for place, name in enumerate(group)}


def blocks(*numbers: int) -> tuple[BlockId, ...]:
    return tuple(map(BlockId, numbers))


def test_a_cache_that_is_larger_than_the_hosts_memory_is_refused() -> None:
    with pytest.raises(ConfigError, match="kv-cache-memory-bytes"):
        HostStaging({"0": torch.empty(1 << 50, device="meta")}, [["0"]], SIZE)


def test_what_a_step_has_filled_for_others_is_in_the_mirror(caches: dict[str, torch.Tensor]) -> None:
    mirror = HostStaging(caches, GROUPS, SIZE)
    for host in mirror.host.values():
        host.zero_()
    kept = StorePlan(keeps=(BlockSpan(S, 0, blocks(8)),))
    mirror.end(StepPlan(prompts=(Prompt(R, S, (blocks(5, 2), blocks(7))),), stored=kept))
    filled = {"0": {5, 2, 8, 7}, "1": {5, 2, 8, 7}, "2": {5, 2, 8}}  # of block 7 the second group has two layers
    for name, host in mirror.host.items():
        if name in filled:
            expected = [
                caches[name][block].cpu() if block in filled[name] else torch.zeros(2, SIZE, 6) for block in range(BLOCKS)
            ]
            assert torch.equal(host, torch.stack(expected))
    assert sorted(mirror.crossing) == [2, 5, 7]
    mirror.ended([R], [])
    assert mirror.crossing == []


def test_what_has_come_is_in_the_engines_memory(caches: dict[str, torch.Tensor]) -> None:
    mirror = HostStaging(caches, GROUPS, SIZE)
    before = {name: cache.cpu().clone() for name, cache in caches.items()}
    for host in mirror.host.values():
        host.fill_(-1)
    fetched = StorePlan(fetches=(BlockSpan(S, 0, blocks(6, 1)),))
    mirror.begin(StepPlan(loads=(Load(R, SOURCE, blocks(9, 3, 4), cached_tokens=SIZE),), stored=fetched))
    assert sorted(mirror.crossing) == [1, 3, 4, 6], "the first block of the prompt was there"
    mirror.ended([R, S], [R])
    for name, cache in caches.items():
        before[name][[3, 4]] = -1
        assert torch.equal(cache.cpu(), before[name])
    assert mirror.crossing == []
