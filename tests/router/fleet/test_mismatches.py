"""A request does not wait for instances that only a restart could make compatible, and still waits for a weight update."""

import asyncio
import contextlib
from dataclasses import replace

import pytest
from aiohttp.test_utils import RawTestServer

from kvferry.node import EngineInfo
from kvferry.types import Role
from tests.fakes.cluster import eventually, serving
from tests.fakes.sglang import FakeSglang
from tests.fakes.sidecar import FINGERPRINT, fake_sidecar
from tests.fakes.vllm import ANSWER, REQUEST, FakeVllm
from tests.router.backends.reference.rig import create_pair, routing

# By the name in the error: the fields of an SGLang server's information, and the options of its sidecar's announcement.
DIFFERENCES = {
    "page_size": ({"page_size": 32}, {}),
    "disaggregation_transfer_backend": ({"disaggregation_transfer_backend": "mooncake"}, {}),
    "revision": ({}, {"fingerprint": replace(FINGERPRINT, revision="r2")}),
    "quantization": ({}, {"fingerprint": replace(FINGERPRINT, quantization="fp8")}),
    "layers": ({}, {"layers": 3}),
}
UNCHANGED_NAME = {"data": [{"id": "tiny"}]}


class Fleet:
    """A router, and fake engines that sidecars announce. The first letter of a name selects the role."""

    def __init__(self, cluster, stack):
        self.cluster = cluster
        self.registry = cluster.router.cluster.registry
        self.engines = {}
        self.servers = {}
        self.nodes = {}
        self._stack = stack
        self._kept = {}

    async def add(self, name, engine="sglang", info=UNCHANGED_NAME, **options):
        role = Role.PREFILL if name[0] == "p" else Role.DECODE
        self.engines[name] = fake = FakeSglang(role.value) if engine == "sglang" else FakeVllm(self._kept, models=("tiny",))
        fake.info = dict(info)
        self.servers[name] = await self._stack.enter_async_context(RawTestServer(fake.handle))
        node = await self._stack.enter_async_context(fake_sidecar(name, role, **options))
        announced = EngineInfo(engine, f"http://127.0.0.1:{self.servers[name].port}", 1, replace(node.worker, model="tiny"))
        self.nodes[name] = replace(node, worker=None, engine=announced)
        await self.cluster.directory.announce(self.nodes[name], 600)

    async def wait_for(self, *names):
        """Wait until exactly these instances are ready."""
        records = self.registry.records.values()
        await eventually(lambda: {each.instance.label for each in records if each.is_ready} == set(names), "they are ready")

    async def ask(self):
        return await self.cluster.http.post("/v1/completions", json=REQUEST | {"model": "tiny"})


@pytest.fixture
async def fleet():
    # A request that waits gets 504.
    async with contextlib.AsyncExitStack() as stack, serving([], wait_ready=False, idle_timeout=20) as cluster:
        yield Fleet(cluster, stack)


async def add_mismatched(fleet, setting, leaving, engine="sglang", info=UNCHANGED_NAME):
    """Add a pair, and an instance that differs in ``setting`` and has the role of ``leaving``. Return those that will be left."""
    differences, options = DIFFERENCES[setting]
    await fleet.add("p", engine, info)
    await fleet.add("d", engine, info)
    await fleet.add(other := f"{leaving}-other", engine, info | differences, **options)
    await fleet.wait_for("p", "d", other)
    return {"p", "d", other} - {leaving}


def assert_refused(response, setting):
    assert (response.status_code, f"incompatible: {setting}: " in response.text) == (503, True), response.text


@pytest.mark.parametrize(("setting", "leaving"), [*((each, "d") for each in DIFFERENCES), ("page_size", "p")])
async def test_sglang_request_is_refused_if_only_incompatible_prefill_and_decode_instances_remain(fleet, setting, leaving):
    left = await add_mismatched(fleet, setting, leaving)
    assert (await fleet.ask()).status_code == 200
    await fleet.cluster.directory.withdraw(fleet.nodes[leaving].address)
    await fleet.wait_for(*left)
    assert_refused(await fleet.ask(), setting)


@pytest.mark.parametrize("info", [UNCHANGED_NAME, {}], ids=["as started", "renamed by a weight update"])
async def test_sglang_request_is_refused_if_the_only_compatible_decode_instance_has_crashed(fleet, info):
    left = await add_mismatched(fleet, "page_size", "d", info=info)
    await fleet.servers["d"].close()
    assert_refused(await fleet.ask(), "page_size")
    await fleet.wait_for(*left)
    assert_refused(await fleet.ask(), "page_size")


async def test_request_gets_503_without_a_decode_instance_even_if_an_sglang_weight_update_has_renamed_the_model(fleet):
    await fleet.add("p", info={})
    await fleet.add("d", info={})
    await fleet.wait_for("p", "d")
    assert [each["id"] for each in (await fleet.cluster.http.get("/v1/models")).json()["data"]] == ["tiny"]
    await fleet.servers["d"].close()
    await fleet.wait_for("p")
    assert (await fleet.ask()).status_code == 503


@pytest.mark.parametrize("state", [{}, {"kvferry_unidentified_weights": "an update has begun"}], ids=["old", "updating"])
async def test_sglang_request_waits_for_a_decode_instance_to_update_its_weights_if_no_other_one_matches_the_prefill(fleet, state):
    await add_mismatched(fleet, "page_size", "d")
    fleet.engines["p"].info["weight_version"] = "2"
    fleet.engines["d"].info |= state
    await eventually(lambda: any("weight_version" in each.error.why for each in fleet.registry.incompatible()), "it is seen")
    await fleet.wait_for("p", "d-other", *["d"] * (not state))
    asking = asyncio.create_task(fleet.ask())
    await eventually(lambda: fleet.cluster.router.cluster.stall_listeners or asking.done(), "the request has arrived")
    fleet.engines["d"].info = UNCHANGED_NAME | {"weight_version": "2"}
    assert (await asking).status_code == 200


@pytest.mark.parametrize("setting", ["revision", "quantization", "layers"])
async def test_vllm_decode_instance_prefills_locally_if_no_compatible_prefill_decode_pair_remains(fleet, setting):
    left = await add_mismatched(fleet, setting, "d", "vllm")
    await fleet.cluster.directory.withdraw(fleet.nodes["d"].address)
    await fleet.wait_for(*left)
    assert (await fleet.ask()).json()["text"] == ANSWER
    assert not fleet.engines["p"].asked
    assert f"incompatible: {setting}: " in (await fleet.cluster.http.get("/ready")).json()["why"]


async def test_refusal_names_the_field_in_which_the_reference_workers_differ(tmp_path):
    prefill, decode = create_pair()
    decode.model.spec = replace(decode.model.spec, layers=4)
    async with routing(tmp_path, prefill, decode) as cluster:
        assert_refused(await cluster.complete(), "layers")
