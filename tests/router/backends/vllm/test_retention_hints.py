"""Retention hints reach both vLLM instances as ``kv_transfer_params``."""

from tests.fakes.vllm import REQUEST, vllm_cluster

HOUR = {"type": "ephemeral", "ttl": "1h"}


async def test_hints_reach_the_prefill_and_the_decode_instance():
    async with vllm_cluster([{}], [{}], ignore_reserved_fields=True) as router:
        servers = *router.prefill, *router.decode

        async def send(path, **fields):
            for server in servers:
                server.asked.clear()
            (await router.http.post(path, json=REQUEST | fields)).raise_for_status()
            bodies = [each.body for server in servers for each in server.asked]
            assert all(body[name] == fields[name] for body in bodies for name in fields.keys() - {"kv_transfer_params"})
            return [body.get("kv_transfer_params", {}).get("retention_seconds") for body in bodies]

        for path in ("/v1/completions", "/v1/chat/completions", "/v1/responses", "/inference/v1/generate"):
            assert await send(path, prompt_cache_retention="24h") == [86400, 86400]
        assert await send("/v1/messages", system=[{"type": "text", "text": "a", "cache_control": HOUR}]) == [3600, 3600]
        assert await send("/v1/completions", n=2, cache_control=HOUR) == [3600]
        for path in ("/v1/chat/completions/batch", "/cohere/v2/chat"):
            assert await send(path, prompt_cache_retention="in_memory") == [300]
        assert await send("/v1/embeddings", prompt_cache_retention="ignored") == [None]
        assert await send("/v1/completions", session_id="s") == [None, None]
        assert await send("/v1/completions", kv_transfer_params={"retention_seconds": 0, "remote_host": "x"}) == [0, 0]
        assert "x" not in [server.asked[-1].body["kv_transfer_params"].get("remote_host") for server in servers]

        refused = await router.ask(prompt_cache_retention="forever")
        assert (refused.status_code, refused.json()["error"]["param"]) == (400, "prompt_cache_retention")
        assert [len(server.asked) for server in servers] == [1, 1]
