"""Checks of exact routing, for the test modules that have a suitable vLLM running."""

import asyncio
import json
import random
from dataclasses import replace
from unittest import mock

from kvferry.clock import ManualClock
from kvferry.config import Placement
from kvferry.node import EngineInfo
from kvferry.router.backends.proxy.prefixes.tokenizing import Tokenizer
from kvferry.router.payloads.bodies import read
from kvferry.types import Role
from tests.fakes import cluster
from tests.fakes.conversations import PATHS, Conversation

_BLOCK_TOKENS = 32


async def check_rendering(http):
    """Compare the router's tokens for conversations with tools, on each API, with those of vLLM's own ``/render`` routes."""
    batch_sizes = []

    class Client:
        async def fetch(self, target, headers, body):
            batch_sizes.append(len(json.loads(body)))
            response = await http.post(target, content=body)
            return response.status_code, response.content

    tokenizer = Tokenizer(ManualClock())
    for path in PATHS:
        conversation = Conversation(random.Random(1), 40, 2, num_tools=2, reasons=True)
        for _ in range(5):
            body = {"model": "tiny", **conversation.build(path)}
            first_tool = body["tools"][0]
            # The template leaves this out, so the request is long although its prompt fits the model.
            first_tool.get("function", first_tool)["name"] = "n" * 20_000
            tokens = await tokenizer.tokenize(Client(), read(json.dumps(body).encode()), {}, 60, path=path, has_plugin=True)
            assert tokens.tolist() == (await http.post(f"{path}/render", json=body)).raise_for_status().json()["token_ids"]
            conversation.extend()
    assert batch_sizes == [1, 2, 2, 2, 2] * len(PATHS), "only each first turn is rendered as a whole"


@mock.patch("kvferry.router.backends.proxy.prefixes.finder._TOKENIZE_SECONDS", 60)
async def check_stored_prefixes(servers, directory, models, announce_seconds):
    """Prompts go to ``servers`` directly. A router that starts later must send each to the one whose store has it."""
    rng = random.Random(0)
    requests = []
    for path in PATHS:
        fields = Conversation(rng, 30, 3).build(path)
        for model, server in zip(models, rng.sample(servers, len(models)), strict=True):
            body = {"model": model, **fields}
            (await server.http.post(path, json=body)).raise_for_status()
            requests.append((path, body, server.sidecar.name))
    await asyncio.sleep(announce_seconds)

    urls = {each.sidecar.name: str(each.http.base_url).rstrip("/") for each in servers}
    async with cluster.serving([], wait_ready=False, placement=Placement.JOINT) as router:
        router.directory.locate = directory.locate
        nodes = await directory.nodes()
        worker = next(node.worker for node in nodes if node.sidecar in urls and node.worker)
        for node in nodes:  # These sidecars do not know the URLs of their engines.
            if node.address.node in urls:
                engine = EngineInfo("vllm", urls[node.address.node], 1, replace(worker, model=models[0], role=Role.BOTH))
                await router.directory.announce(replace(node, worker=None, engine=engine), 600)
            elif node.sidecar in urls:
                await router.directory.announce(node, 600)
        records = router.router.cluster.registry.records
        await cluster.eventually(lambda: sum(each.is_ready for each in records.values()) == len(urls), "all are ready", 60)
        for path, body, holder in requests:
            response = (await router.http.post(path, json=body)).raise_for_status()
            explained = await router.http.post("/admin/api/ExplainRequest", json={"requestId": response.headers["x-request-id"]})
            chosen = explained.json()["request"]["routing"]["options"][0]
            assert (chosen["fetchSource"] or chosen["prefill"]) == holder, (path, body["model"])
            assert chosen["numUncachedTokens"] <= _BLOCK_TOKENS, (path, body["model"])
        assert "exact_routing_fallbacks_total{" not in await router.metrics()
