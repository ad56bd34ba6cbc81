"""After an erase, real vLLM does not put the erased KV of its own prefix cache back into the store."""

import asyncio
import contextlib

import pytest

from kvferry.kvstore.disk.records import tenant_of
from kvferry.kvstore.order.floors import Scope
from kvferry.kvstore.order.messages import Erase
from kvferry.proto.codec import api
from tests.support.daemons import directory_server, eventually
from tests.vllm.support.deployment import Deployment
from tests.vllm.support.fleet import expected_tokens, make_prompts
from tests.vllm.support.installed import PYTHON
from tests.vllm.support.models import llama
from tests.vllm.support.servers import ready

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm")]

NUM_CACHED = 192


@pytest.fixture
async def deployment(tmp_path_factory):
    folder = tmp_path_factory.mktemp("erase")
    async with contextlib.AsyncExitStack() as stack:
        started = Deployment(folder, stack)
        started.directory = await stack.enter_async_context(directory_server(folder / "directory.sock", knows_blocks=True))
        yield started


async def test_erased_tenant_is_computed_again_and_others_keep_their_hits(deployment, tmp_path):
    model = llama(tmp_path)
    instance = await deployment.start("single", model, "--enable-prompt-tokens-details")
    await ready([instance.url])
    await instance.sidecar.ready(deployment.directory)
    [prompt] = make_prompts("erase", 1, NUM_CACHED + 8)
    [expected] = expected_tokens(model, [prompt])

    async def count_cached(tenant):
        response = await instance.complete(prompt, cache_salt=tenant)
        assert response["choices"][0]["token_ids"] == expected
        return response["usage"]["prompt_tokens_details"]["cached_tokens"]

    assert [await count_cached(tenant) for tenant in ("globex", "initech") * 2] == [0, 0, NUM_CACHED, NUM_CACHED]
    await instance.wait_until_free()
    scope = Scope(tenant_of("globex"))
    issued = await instance.sidecar.ask(api.ERASE, Erase(scope))

    async def is_erased():
        report = await instance.sidecar.ask(api.ERASE, Erase(scope, issued.stamp, is_poll=True))
        return all(tier.is_done for tier in report.tiers)

    await eventually(is_erased, "the erase has finished", 30)
    assert await count_cached("globex") == 0
    async with instance.counts(fetched=1, lost=0):
        assert await count_cached("initech") == NUM_CACHED
    async with instance.counts(fetched=0):
        assert await asyncio.gather(count_cached("globex"), count_cached("initech")) == [NUM_CACHED] * 2
    await instance.reset_prefix_cache()
    assert await count_cached("globex") == NUM_CACHED
