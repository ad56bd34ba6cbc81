"""Models and parallel configurations of ``vllm serve`` over the real NIXL library, on host memory."""

import contextlib
import os
import re
from unittest.mock import patch

import pytest

from tests.support.daemons import eventually
from tests.support.tiny_models import tiny_gemma3, tiny_llama
from tests.vllm.support.deployment import Deployment, check_both_directions, hand_off
from tests.vllm.support.engines import LOOPBACK_TCP
from tests.vllm.support.fleet import expected_tokens, make_prompts
from tests.vllm.support.installed import IS_OFFICIAL, PYTHON
from tests.vllm.support.models import CACHING_MAMBA, tiny_hybrid

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm")]


@pytest.fixture
async def deployment(tmp_path_factory):
    with patch.dict(os.environ, LOOPBACK_TCP):
        async with contextlib.AsyncExitStack() as stack:
            deployment = Deployment(tmp_path_factory.mktemp("direct"), stack)
            deployment.settings = {"device_path": "nixl"}
            yield deployment


def list_paths(instance):
    """Return the paths of all hand-offs that an instance has sent."""
    return set(re.findall(r" path=(\S+) outcome=complete", instance.sidecar.log.read_text()))


@pytest.mark.parametrize(
    ("make_model", "prefill_flags", "decode_flags"),
    [
        pytest.param(tiny_hybrid, CACHING_MAMBA, CACHING_MAMBA, id="mamba"),
        pytest.param(lambda folder: tiny_gemma3(folder, window=97), "", "", id="windows"),
        pytest.param(lambda folder: tiny_llama(folder, head_dim=32), "-pp 2", "", id="stages"),
    ],
)
@pytest.mark.healthy_fleet
async def test_nixl_handoffs_in_both_directions_give_the_same_tokens_as_hf_transformers(
    deployment, tmp_path, make_model, prefill_flags, decode_flags
):
    model = make_model(tmp_path)
    pair = await deployment.start_pair(model, prefill_flags, decode_flags)
    await check_both_directions(deployment, model, *pair)
    assert [list_paths(instance) for instance in pair] == [{"nixl"}] * 2


@pytest.mark.healthy_fleet
async def test_unequal_tensor_parallelism_survives_restarts_and_weight_updates(deployment, tmp_path):
    """``auto`` finds that host memory has no dma-buf, and goes on to NIXL."""
    old, new = (tiny_llama(tmp_path / str(seed), seed, head_dim=32) for seed in range(2))
    deployment.settings = {"device_path": "auto"}
    flags = (
        "--worker-extension-cls=tests.vllm.support.plugins.remapping_extension.Extension"
        + " --enable-extensible-kv-cache" * IS_OFFICIAL
    )
    prefill, decode = pair = await deployment.start_pair(old, flags, f"{flags} -tp 2")

    async def require_direct(model, seed, source=prefill, target=decode):
        [prompt] = make_prompts(seed, 1, 70)
        async with target.counts(received=1, lost=0):
            assert [await hand_off(source, target, prompt)] == expected_tokens(model, [prompt])
        await source.wait_until_free()
        assert list_paths(source) == {"nixl"}

    await require_direct(old, "forward")
    await require_direct(old, "backward", decode, prefill)
    for instance in pair:
        await instance.reload(new)
    await require_direct(new, "reloaded")
    for instance in pair:
        await instance.reset_prefix_cache()
        await instance.rpc("replace_cache_memory")
        await require_direct(new, f"remapped {instance.sidecar.name}")
    for instance, num_ranks in zip(pair, (1, 2), strict=True):
        num_pools = instance.log.read_text().count("staging pool ready")
        instance.sidecar.kill()
        instance.sidecar.start()

        async def is_attached(instance=instance, expected=num_pools + num_ranks):
            await instance.complete([1], max_tokens=1)  # A rank moves to the new sidecar in a step.
            return instance.log.read_text().count("staging pool ready") == expected

        await eventually(is_attached, "all ranks use the new sidecar", 120)
        await require_direct(new, f"restarted {instance.sidecar.name}")
