"""The causes of cache misses reach the admin API and the metrics, and those of other tenants only an admin."""

import json

import pytest

from tests.fakes.vllm import vllm_cluster

PROMPT, ADMIN_KEY = "0123456789abcdef" * 40, "an-admin-key-for-the-tests"


async def list_misses(router, key=""):
    headers = {"authorization": f"Bearer {key}"} if key else {}
    requests = (await router.http.post("/admin/api/ListRequests", json={}, headers=headers)).json()["requests"]
    return [{each["cause"]: each["numTokens"] for each in request["misses"]} for request in reversed(requests)]


async def test_only_admins_see_that_another_tenant_has_sent_a_prompt():
    async with vllm_cluster([{}], [{}], admin_key=ADMIN_KEY) as router:
        for tenant in ("red", "blue"):
            (await router.ask(prompt=f"{PROMPT}!", kv_namespace=tenant)).raise_for_status()
        assert await list_misses(router, ADMIN_KEY) == [{"new_content": 641}, {"other_tenant": 640, "new_content": 1}]
        assert await list_misses(router) == [{"new_content": 641}] * 2
        assert await router.counted('missed_tokens_total{cause="new_content",model="m"}') == 2 * 641
        assert "other_tenant" not in await router.cluster.metrics()


async def test_stream_without_usage_is_attributed_from_its_prefill():
    async with vllm_cluster([{}], [{}]) as router:
        for prompt in (f"{PROMPT}abc", f"{PROMPT}abcdefg"):
            (await router.ask(prompt=prompt, stream=True)).raise_for_status()
        assert await list_misses(router) == [{"new_content": 643}, {"below_block": 3, "new_content": 4}]


@pytest.mark.parametrize("extra", ["", ', "temperature": NaN', f', "tools": ["{"x" * 20_000}"], "top_p": NaN'])
async def test_messages_that_were_serialized_once_reach_both_engines_unchanged(extra):
    body = f'{{"model": "m", "messages": [{{"role": "user", "content": "é \\ud800"}}, [1e400]]{extra}}}'
    async with vllm_cluster([{}], [{}]) as router:
        (await router.http.post("/v1/chat/completions", content=body)).raise_for_status()
        received = [server.asked[-1].body["messages"] for server in (*router.prefill, *router.decode)]
        assert received == [json.loads(body)["messages"]] * 2


@pytest.mark.parametrize(
    ("path", "fields", "name"),
    [
        ("messages", {"diagnostics": "on"}, "diagnostics"),
        ("messages", {"diagnostics": {"previous_message_id": 1}}, "diagnostics.previous_message_id"),
        ("responses", {"prompt_cache_options": {"comparison_response_id": []}}, "prompt_cache_options.comparison_response_id"),
    ],
)
async def test_invalid_comparison_is_refused(path, fields, name):
    async with vllm_cluster([{}], [{}]) as router:
        response = await router.ask(path, **fields)
        assert (response.status_code, router.prefill[0].asked) == (400, [])
        assert f"{name}: must be" in response.text
