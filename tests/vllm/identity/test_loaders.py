"""On real vLLM, weights from other loaders pair and share a store, or `kvferry status` says what to set."""

import asyncio
import contextlib
import shutil
import subprocess
import sys

import pytest

from tests.fakes.vllm import router_process
from tests.support.daemons import eventually
from tests.support.tiny_models import tiny_llama
from tests.support.weight_formats import save_rank_files
from tests.vllm.support.deployment import Deployment, hits, wait_for_handoffs
from tests.vllm.support.fleet import Server, expected_tokens, make_prompts
from tests.vllm.support.installed import PYTHON
from tests.vllm.support.servers import ready

pytestmark = [
    pytest.mark.slow,
    pytest.mark.extended,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm"),
]


@pytest.fixture
async def deployment(tmp_path_factory):
    async with contextlib.AsyncExitStack() as stack:
        yield Deployment(tmp_path_factory.mktemp("loaders"), stack)


async def wait_for_status(router, *texts):
    command = (sys.executable, "-m", "kvferry.cli", "status", f"--router={router.http.base_url}")

    async def shows_texts():
        result = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True)
        print(result.stdout, result.stderr)  # pytest shows this after a failure.
        return all(text in " ".join(result.stdout.split()) for text in texts)

    await eventually(shows_texts, f"the status shows {texts}", 30)


async def test_instances_that_load_the_same_rank_files_pair_and_share_a_store(deployment, tmp_path):
    trained = tiny_llama(tmp_path / "trained", seed=1, head_dim=32)
    model = tiny_llama(tmp_path / "model", head_dim=32)  # vLLM does not read this model.safetensors.
    save_rank_files(trained, model)
    copy = shutil.copytree(model, tmp_path / "copy", ignore=shutil.ignore_patterns("model.safetensors"))
    prefill = await deployment.start("prefill", model, "--load-format=sharded_state")
    decode = await deployment.start("decode", copy, "--load-format=sharded_state")
    await ready([prefill.url, decode.url])
    router = await deployment.start_router(decode)
    prompts = make_prompts("sharded", 1)
    expected = expected_tokens(trained, prompts)
    async with decode.counts(received=1, lost=0):
        assert await router.generate(prompts) == expected
    await wait_for_status(router, "Healthy:")
    await decode.reset_prefix_cache()
    async with hits(decode, 192):
        assert await decode.generate(prompts) == expected


async def test_status_is_degraded_until_unidentified_weights_are_named(deployment, tmp_path):
    model = tiny_llama(tmp_path, head_dim=32)
    pair = [await deployment.start(name, model, "--load-format=dummy") for name in ("prefill", "decode")]
    await ready([each.url for each in pair])
    process = router_process([], [], extra=[f"--directory-listen={deployment.target}"])
    router = Server(await deployment.stack.enter_async_context(process))
    await wait_for_status(router, "Degraded:", '"weight_version"')
    for instance in pair:
        await instance.rpc("kvferry_set_weight_version", version="random")
    await wait_for_status(router, "Healthy:")
    await wait_for_handoffs(router, pair[1])
