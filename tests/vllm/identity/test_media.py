"""On real vLLM, the KV of an image is reused only under the processor and the weights that computed it."""

import base64
import contextlib
import io
import json

import numpy as np
import pytest
from PIL import Image

from tests.support.daemons import directory_server
from tests.vllm.support.deployment import Deployment, hits
from tests.vllm.support.fleet import edited_copy, make_prompts
from tests.vllm.support.installed import PYTHON
from tests.vllm.support.models import tiny_blip2
from tests.vllm.support.stores import start, wait_until_listed

pytestmark = [
    pytest.mark.slow,
    pytest.mark.extended,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm"),
]

FLAGS = "--chat-template-content-format=string"
SEEDS = range(4)


@pytest.fixture
async def deployment(tmp_path_factory):
    folder = tmp_path_factory.mktemp("media")
    async with contextlib.AsyncExitStack() as stack:
        started = Deployment(folder, stack)
        started.directory = await stack.enter_async_context(directory_server(folder / "directory.sock", knows_blocks=True))
        yield started


async def chat(instance, seed, **fields):
    image = io.BytesIO()
    Image.fromarray(np.random.default_rng(seed).integers(256, size=(32, 32, 3), dtype=np.uint8)).save(image, "PNG")
    url = f"data:image/png;base64,{base64.b64encode(image.getvalue()).decode()}"
    content = [{"type": "image_url", "image_url": {"url": url}}, {"type": "text", "text": "What is in this picture? " * 6}]
    fields = {"model": "tiny", "max_tokens": 8, "temperature": 0, "ignore_eos": True, "return_token_ids": True, **fields}
    return (await instance.post("/v1/chat/completions", messages=[{"role": "user", "content": content}], **fields)).json()


async def describe(instance, seeds, **fields):
    return [(await chat(instance, seed, **fields))["choices"][0]["token_ids"] for seed in seeds]


async def prefill(instance, seed):
    return (await chat(instance, seed, max_tokens=1, kv_transfer_params={"do_remote_decode": True}))["kv_transfer_params"]


def correct_image_mean(model):
    path = model / "processor_config.json"
    config = json.loads(path.read_text())
    config["image_processor"]["image_mean"] = [2.0, -1.0, 0.0]
    path.write_text(json.dumps(config))


async def test_kv_of_images_is_not_reused_after_the_processor_has_changed(deployment, tmp_path):
    model = tiny_blip2(tmp_path)
    first, second = await start(deployment, model, first=FLAGS, second=FLAGS)
    texts = make_prompts("processor", 1)
    old = await describe(first, SEEDS)
    await first.generate(texts)
    await wait_until_listed(first)

    correct_image_mean(model)
    second = await deployment.restart(second, model, FLAGS)
    new = await describe(second, SEEDS)
    assert new == await describe(second, SEEDS, cache_salt="computed") != old
    async with hits(second, 192):
        await second.generate(texts)

    computed = await describe(second, [10], cache_salt="computed")
    async with second.counts(received=0):
        assert await describe(second, [10], kv_transfer_params=await prefill(first, 10)) == computed

    await wait_until_listed(second)
    first = await deployment.restart(first, model, FLAGS)
    assert await describe(first, SEEDS) == new
    assert await first.read_counter("external_prefix_cache_hits") >= 64 * len(SEEDS)
    async with second.counts(received=1):
        await describe(second, [12], kv_transfer_params=await prefill(first, 12))


async def test_image_is_encoded_again_after_an_update_that_keeps_the_caches(deployment, tmp_path):
    model = tiny_blip2(tmp_path / "old")
    with edited_copy(model, tmp_path / "new") as tensors:
        tensors["language_projection.weight"].neg_()
    [instance] = await start(deployment, model, first=FLAGS)
    old = await describe(instance, SEEDS)
    await instance.post("/pause?mode=keep&clear_cache=false")
    await instance.reload(tmp_path / "new", reset=False)
    await instance.post("/resume")
    new = await describe(instance, SEEDS)
    await instance.post("/reset_encoder_cache")
    assert new == await describe(instance, SEEDS, cache_salt="computed") != old


async def test_image_is_served_after_a_reload_of_the_same_weights(deployment, tmp_path):
    model = tiny_blip2(tmp_path)
    [instance] = await start(deployment, model, first=FLAGS)
    before = await describe(instance, SEEDS)
    await instance.reload(model)
    assert await describe(instance, SEEDS, cache_salt="computed") == before
