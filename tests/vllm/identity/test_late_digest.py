"""Real vLLM serves while its checkpoint's digest is still being computed, and shares KV only once that is known to be right."""

import contextlib
import shutil

import pytest

from kvferry.common.protocol.weight_status import WEIGHTS_HEADER, parse_weight_status
from tests.support.daemons import directory_server, eventually
from tests.support.tiny_models import copy_with_one_changed_byte
from tests.vllm.support.deployment import Deployment
from tests.vllm.support.fleet import expected_tokens, make_prompts
from tests.vllm.support.installed import PYTHON
from tests.vllm.support.models import llama
from tests.vllm.support.servers import ready

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm")]

PROMPTS = make_prompts("late digest", 1, 200)


@pytest.fixture
def model(tmp_path):
    return llama(tmp_path)


@pytest.fixture
async def instance(tmp_path_factory, model):
    folder = tmp_path_factory.mktemp("digest")
    async with contextlib.AsyncExitStack() as stack:
        await stack.enter_async_context(directory_server(folder / "directory.sock", knows_blocks=True))
        flag = "--worker-extension-cls=tests.vllm.support.plugins.slow_digest.SlowDigest"
        started = await Deployment(folder, stack).start("single", model, flag)
        await ready([started.url])
        yield started


async def uses_store(instance, expected):
    """Send the prompts twice with an empty prefix cache, and return whether the store had them."""
    before = await instance.read_counter("kvferry_fetched_prompts")
    for _ in range(2):
        assert await instance.generate(PROMPTS) == expected
        await instance.reset_prefix_cache()
    return await instance.read_counter("kvferry_fetched_prompts") > before


async def test_instance_serves_before_the_digest_and_shares_after_it(instance, model):
    expected = expected_tokens(model, PROMPTS)
    assert not await uses_store(instance, expected)
    (model / "go").touch()

    async def is_identified():
        return parse_weight_status((await instance.http.get("/health")).headers[WEIGHTS_HEADER]).checkpoint

    await eventually(is_identified, "the idle instance reports its checkpoint", 30)
    await eventually(lambda: uses_store(instance, expected), "the instance uses the store", 30)


async def test_checkpoint_that_is_overwritten_before_its_digest_identifies_nothing(instance, model, tmp_path):
    expected = expected_tokens(model, PROMPTS)
    edited = copy_with_one_changed_byte(model, tmp_path / "edited")
    shutil.move(edited / "model.safetensors", model / "model.safetensors")
    (model / "go").touch()

    async def has_noticed():
        assert not await uses_store(instance, expected)
        return "has changed while it was loaded" in instance.log.read_text()

    await eventually(has_noticed, "the instance has noticed the change", 30)
    assert not await uses_store(instance, expected)
