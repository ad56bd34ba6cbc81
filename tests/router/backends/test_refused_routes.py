"""An engine's route that the router does not serve is refused with the reason and what to do."""

from kvferry.router.backends.proxy.refused_routes import index_by_path
from kvferry.router.backends.vllm.refused_routes import REFUSALS
from tests.fakes.vllm import vllm_cluster


async def test_refused_route_names_its_reason_and_remedy_and_reaches_no_engine():
    async with vllm_cluster([{}], [{}]) as router:
        for path, refusal in index_by_path(REFUSALS).items():
            responses = [await router.http.request(method, path.replace("{", "").replace("}", "")) for method in ("GET", "POST")]
            refused = [each.json()["error"]["message"] for each in responses if each.status_code == 404]
            assert refused, path
            assert all(refusal.why in message and refusal.hint in message for message in refused)
        assert not router.prefill[0].asked + router.decode[0].asked


async def test_route_of_another_engine_is_not_explained_as_if_this_one_had_it():
    async with vllm_cluster([{}], [{}]) as router:
        response = await router.http.post("/flush_cache")
        assert response.status_code == 404
        assert "the vllm engine does not implement /flush_cache" in response.text
