"""The cluster's status says when a store would help."""

from types import SimpleNamespace

import pytest

from kvferry.config import Placement
from kvferry.router.admin.store_advice import list_store_advice
from kvferry.router.fleet.instances import Instance
from kvferry.types import Role
from tests.fakes.vllm import vllm_cluster


async def test_prompt_that_two_instances_compute_leads_to_advice():
    async def list_advice():
        warnings = (await router.http.post("/admin/api/GetCluster", json={})).json()["warnings"]
        return [each for each in warnings if "store_bytes" in each["message"]]

    async with vllm_cluster([{}, {}], [{}], placement=Placement.LOAD) as router:
        while not all(each.asked for each in router.prefill):
            assert not await list_advice()
            (await router.ask(prompt="a long prompt " * 2000)).raise_for_status()
        [advice] = await list_advice()
    assert "model m: 50% " in advice["message"]
    assert not advice["affectsClients"]


@pytest.mark.parametrize(
    ("store", "misses", "num_advised"),
    [
        (None, {"evicted": 50_000, "new_content": 100_000}, 1),
        ("a store", {"evicted": 50_000}, 0),
        (None, {"evicted": 50_000, "system_changed": 1_000_000}, 0),
        (None, {"evicted": 500}, 0),
    ],
)
def test_advice_needs_many_misses_that_a_new_store_would_cure(store, misses, num_advised):
    monitor = SimpleNamespace(instance=Instance("a", Role.BOTH, ("m",)), store=store)
    assert len(list(list_store_advice([monitor], {"m": misses}))) == num_advised
