"""Joint placement through each backend of a live router. tests/vllm repeats the options with real engines."""

import contextlib
import json

import pytest

from kvferry.config import Placement
from kvferry.keys import block_keys
from kvferry.kvstore.directory.placements import InventoryReport
from kvferry.router.scheduling.demand import Demand
from tests.fakes.cluster import serving
from tests.fakes.discovery import PROMPT, Fleet
from tests.fakes.sglang import serve_pair
from tests.fakes.sidecar import FINGERPRINT


@pytest.fixture(autouse=True)
def _generous_lookups(monkeypatch):
    monkeypatch.setattr("kvferry.router.backends.proxy.prefixes.finder._TOKENIZE_SECONDS", 30)
    monkeypatch.setattr("kvferry.router.scheduling.index._LOOKUP_SECONDS", 30)


def get_state(cluster):
    """Return the scheduler, the model's profile, and the records of the prefill and the decode instance."""
    scheduler = cluster.router.cluster.scheduler
    prefill, decode = sorted(scheduler.registry.records.values(), key=lambda each: each.instance.role.decodes)
    return scheduler, scheduler.get_profile(decode.instance), prefill, decode


async def explain(cluster, response):
    body = {"requestId": response.headers["x-request-id"]}
    return (await cluster.http.post("/admin/api/ExplainRequest", json=body)).json()["request"]["routing"]


async def test_joint_placement_on_vllm_chooses_between_peer_fetch_recompute_and_prefill_on_decode():
    async with contextlib.AsyncExitStack() as stack, serving([], wait_ready=False, placement=Placement.JOINT) as cluster:
        fleet = Fleet(cluster, stack)
        for name in "pd":
            store = await fleet.start_node(f"s{name}")
            await fleet.announce(f"s{name}", sidecar=name, key_salt="version:7" * (name == "d"))
        await fleet.add("p", "d")
        scheduler, profile, prefill, _ = get_state(cluster)
        profile.kv_bytes_per_token.add(1024)  # As after a hand-off report, without which no fetch is ruled out.
        for tenant, fetches in zip("abcd", (True, False) * 2, strict=True):
            keys = block_keys(tenant, FINGERPRINT, store.worker.layout.block_tokens, PROMPT.encode(), [b"version:7"])
            await cluster.directory.report(InventoryReport(store.address, tuple(keys)))
            scheduler.network.predict_seconds = lambda *_, fetches=fetches, **__: 0 if fetches else 1e3
            profile.prefill.coefficients = 0.01, 1e-3, 0
            [option] = (await explain(cluster, await fleet.ask(prompt=PROMPT, cache_salt=tenant)))["options"]
            skips = fleet.servers["p"].asked[-1].body["kv_transfer_params"].get("skip_peer_fetch")
            assert (option["fetchSource"], option["numUncachedTokens"], skips) == (("d", 1, None) if fetches else ("", 256, True))
        finder = cluster.router.backend.vllm.prefixes
        demand = await finder.refine(Demand(prefill.instance.models[0]), {"prompt": PROMPT, "cache_salt": "a"}, {})
        assert demand.stored_bytes_per_token * store.worker.layout.block_tokens == store.worker.layout.block_bytes
        assert profile.tokens_per_byte.value == pytest.approx(len(PROMPT) / len(json.dumps([PROMPT])))
        assert profile.output_tokens.value == pytest.approx(4)

        prefill.backlog.prefills.busy_until += 1e4
        routing = await explain(cluster, await fleet.ask(stream=True))
        assert [(each["prefill"], each["chosen"]) for each in routing["options"]] == [("d", True), ("p", False)]
        assert routing["actualTtftSeconds"] > 0
        assert (len(fleet.servers["p"].asked), await fleet.counted('undivided_requests_total{why="local_prefill"}')) == (4, 1)


async def test_joint_placement_finds_a_vllm_prefix_stored_with_speculative_decoding_keys():
    async with contextlib.AsyncExitStack() as stack, serving([], wait_ready=False, placement=Placement.JOINT) as cluster:
        fleet = Fleet(cluster, stack)
        store = await fleet.start_node("sp")
        await fleet.announce("sp", sidecar="p", key_salt="lookahead 1;")
        await fleet.add("p", "d")
        size = store.worker.layout.block_tokens
        tokens = PROMPT.encode()
        keys = block_keys("", FINGERPRINT, size, tokens[1:], [b"lookahead" + tokens[:1] + bytes(3)])
        await cluster.directory.report(InventoryReport(store.address, tuple(keys)))
        [option] = (await explain(cluster, await fleet.ask(prompt=PROMPT)))["options"]
        assert option["numUncachedTokens"] == size


async def test_sglang_request_never_prefills_on_the_decode_instance_despite_a_long_prefill_queue():
    async with serve_pair(placement=Placement.JOINT) as (cluster, server, _):
        _, profile, prefill, decode = get_state(cluster)
        profile.prefill.num_samples = 100
        prefill.backlog.prefills.busy_until += 1e4
        assert (await cluster.http.post("/generate", json={"text": "a"})).json() == {"text": "decode"}
        assert (len(server.bodies), decode.backlog.kv.capacity_tokens) == (1, 160)
