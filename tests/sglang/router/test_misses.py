"""Planted cache misses of a real pair or plain server are named through the official SDKs."""

import pytest

from tests.fakes.planted_misses import OPENAI, Chat, calling, plant_changes, render_settings, write_text
from tests.sglang.support.servers import AGENT_FLAGS, PAGE_SIZE, Servers
from tests.support.tiny_models import add_tool_calls, tiny_llama


@pytest.fixture(scope="module", params=[("prefill", "decode"), ("both",)], ids=["roles", "pool"])
def router(request, tmp_path_factory):
    model = render_settings(add_tool_calls(tiny_llama(tmp_path_factory.mktemp("llama"))))
    with Servers(tmp_path_factory.mktemp("run"), model) as servers:
        router = servers.start_router("router")
        for each in [servers.start_instance(role, role, *AGENT_FLAGS, router=router) for role in request.param]:
            each.wait()
        yield router.wait()


@pytest.mark.parametrize("index", [0, 1], ids=["openai", "anthropic"])
async def test_provoked_cache_misses_are_reported_with_their_cause(router, index):
    async with calling(router.url, PAGE_SIZE) as callers:
        caller = callers[index]
        first = await caller.send(chat := Chat((write_text(100),)))
        await plant_changes(caller, takes_template_arguments=caller.api == OPENAI)
        for _ in range(6):  # The cache has 4,096 tokens.
            await caller.send(Chat((write_text(600),)))
        await caller.expect(chat, first, "evicted", "unavailable", None, "last used")
