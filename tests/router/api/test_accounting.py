"""The Prometheus series by model and tenant."""

import pytest
from prometheus_client.parser import text_string_to_metric_families

from kvferry.keys import namespace_label
from tests.fakes.streams import CHAT, serve_streams
from tests.fakes.vllm import vllm_cluster

SERVERS = [{"models": ("m", "alias", "lora"), "adapters": ("lora",)}, {"models": ("n",)}]


async def read(cluster, name, *labels):
    """Return the sums of a metric's series by the values of ``labels``, without those that are 0."""
    totals = {}
    for family in text_string_to_metric_families(await cluster.metrics()):
        for sample in family.samples:
            if sample.name == f"kvferry_{name}" and sample.value:
                key = tuple(sample.labels[each] for each in labels)
                totals[key] = totals.get(key, 0) + sample.value
    return totals


async def test_series_by_model_and_tenant_add_up_to_the_released_totals():
    stream = {"stream": True, "stream_options": {"include_usage": True}}
    async with vllm_cluster(SERVERS, SERVERS) as router:
        await router.until(lambda body: body["whole"])
        for model in ("m", "alias", "lora"):
            await router.ask(model=model, kv_namespace="acme", cache_salt=f"secret-{model}", **stream)
        await router.ask(model="n", **stream)
        for name in ("requests_total", "ttft_seconds_count", "tpot_seconds_count"):
            expected = {("m", namespace_label("acme")): 3, ("n", "none"): 1}
            assert await read(router.cluster, f"model_{name}", "model", "tenant") == expected
        for name in ("requests_total", "ttft_seconds_sum", "tpot_seconds_sum", "tokens_total"):
            assert await read(router.cluster, f"model_{name}") == pytest.approx(await read(router.cluster, name))
        assert await read(router.cluster, "model_instances", "model") == {("m",): 2, ("n",): 2}


async def test_sglang_request_counts_under_the_model_that_served_it():
    async with serve_streams("sglang") as (cluster, _):
        await cluster.http.post("/v1/chat/completions", json=CHAT | {"model": "any-name", "stream": True})
        await cluster.http.post("/generate", json={"text": "Tell me", "stream": True})
        assert await read(cluster, "model_requests_total", "model", "status") == {("m", "200"): 2}


async def test_clients_cannot_create_series_without_bound(monkeypatch):
    monkeypatch.setattr("kvferry.router.api.labels.MAX_NAMED_ACCOUNTS", 2)
    labels = [namespace_label(f"tenant-{number}") for number in range(5)]
    async with vllm_cluster(SERVERS, SERVERS) as router:
        await router.until(lambda body: body["whole"])
        for number in range(5):
            await router.ask(model=f"invented-{number}")
            await router.ask(model="n", cache_salt=f"secret-{number}")
            await router.ask(kv_namespace=f"tenant-{number}")
        expected = {("unknown", "none"): 5, ("n", "other"): 5, ("m", labels[0]): 1, ("m", labels[1]): 1, ("m", "other"): 3}
        assert await read(router.cluster, "model_requests_total", "model", "tenant") == expected

        monkeypatch.setattr("kvferry.router.api.labels._IDLE_SECONDS", 0)
        await router.ask(kv_namespace="tenant-4")
        text = await router.cluster.metrics()
        assert [each for each in labels if f'"{each}"' in text] == [labels[1], labels[4]]
        assert not any(word in text for word in ("invented-", "secret-", "tenant-"))
