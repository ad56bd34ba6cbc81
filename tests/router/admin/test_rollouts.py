"""What an operator sees while the engines' names, keys and caches change."""

from kvferry.router.backends.proxy.miss_tracking import MissTracker
from kvferry.router.backends.vllm.monitor import Monitor
from tests.fakes.cluster import eventually
from tests.fakes.verify import ADMIN_KEY
from tests.fakes.vllm import vllm_cluster
from tests.fakes.vllm_events import PROMPT, create_feed, make_event


async def call(router, method, **body):
    return (await router.http.post(f"/admin/api/{method}", json=body, headers={"x-kvferry-key": ADMIN_KEY})).json()


async def test_cached_prefix_is_located_on_all_instances_under_any_alias_of_the_model():
    prefill = {"models": ("m", "n"), "cache_feed": create_feed(PROMPT, 4), "num_blocks": 99}
    decode = {"models": ("n", "m"), "cache_feed": create_feed(PROMPT, 2), "num_blocks": 99}
    async with vllm_cluster([prefill], [decode], admin_key=ADMIN_KEY) as router:

        async def finds(model, counts):
            matches = (await call(router, "LocatePrefix", prefix={"text": PROMPT, "model": model}))["matches"]
            return sorted(tier["numBlocks"] for each in matches for tier in each["tiers"]) == counts

        await eventually(lambda: finds("m", [2, 4]), "both caches are found")
        assert await finds("n", [2, 4])
        assert await finds("", [2, 4])
        router.prefill[0].cache_feed.log.apply([make_event("AllBlocksCleared")])
        await eventually(lambda: finds("m", [2]), "cleared blocks are forgotten")


async def test_prefill_time_lost_to_cache_misses_is_reported_when_instances_list_different_model_aliases(monkeypatch):
    timing = (
        b'\nvllm:kvferry_prompt_tokens_total{source="computed"} 100'
        b"\nvllm:kvferry_timed_prefill_tokens_total{} 100\nvllm:kvferry_timed_prefill_seconds_total{} 50"
    )
    monkeypatch.setattr(MissTracker, "_time_token", lambda _: None)
    read = Monitor._read_totals
    monkeypatch.setattr(Monitor, "_read_totals", lambda self, text: read(self, timing if self.instance.role.prefills else text))
    async with vllm_cluster([{}], [{"models": ("n", "m")}], admin_key=ADMIN_KEY) as router:
        await router.ask(prompt=PROMPT)

        async def is_priced():
            return sum(each.get("seconds", 0) for each in (await call(router, "GetSavings"))["requestMisses"]) == len(PROMPT) / 2

        await eventually(is_priced, "the prompt costs half a second per token")


async def test_a_rejected_engine_key_is_reported_until_it_is_accepted(tmp_path, caplog):
    (path := tmp_path / "key").write_text(key := "k" * 32)
    async with vllm_cluster([{"api_key": key}], [{"api_key": "rotated"}], engine_api_key_file=path) as router:
        message = f"{router.decode[0].url} rejects the key in --engine-api-key-file; it must equal the engine's --api-key"
        await eventually(lambda: message in caplog.messages, "the rejection is logged")
        body = (await router.http.get("/ready")).json()
        overview = await call(router, "GetCluster")
        assert (body["ready"], body["whole"], body["why"]) == (True, False, f"degraded: {message}")
        assert (overview["whole"], overview["warnings"][0]["message"]) == (False, message)
        router.decode[0].api_key = key
        await router.until(lambda body: body["whole"])
        assert caplog.messages.count(message) == 1
