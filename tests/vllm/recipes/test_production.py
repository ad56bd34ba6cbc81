"""The recipe of docs/deploy/production.md on real vLLM."""

import contextlib

import pytest

from tests.support import production
from tests.support.tiny_models import tiny_llama
from tests.vllm.support.fleet import make_prompts
from tests.vllm.support.installed import PYTHON
from tests.vllm.support.servers import fetched, ready, serving
from tests.workers.conftest import wait_until

pytestmark = [
    pytest.mark.extended,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm"),
]


@pytest.mark.parametrize("roles", [("kv_both", "kv_both"), ("kv_producer", "kv_consumer")], ids=["pool", "fixed"])
async def test_recipe_starts_without_warnings_hands_off_and_stores(tmp_path, roles):
    model = tiny_llama(tmp_path / "tiny", head_dim=32)
    async with contextlib.AsyncExitStack() as stack:
        fleet = stack.enter_context(production.Production(tmp_path))
        logs = [fleet.start_router()]
        urls = []
        [(script, _, _, _, *recipe)] = production.VLLM
        for role in roles:
            flags = [word.replace("kv_both", role) for word in recipe]
            logs.append(tmp_path / f"engine{len(logs)}.log")
            urls.append(await stack.enter_async_context(serving(model, logs[-1], None, *flags, within=[tmp_path / script])))
        await ready(urls)
        admin = fleet.connect("admin")
        wait_until(lambda: admin.get("/ready").json()["whole"])
        request = {"model": "tiny", "prompt": make_prompts("production", 1)[0], "max_tokens": 4}
        fleet.connect("client").post("/v1/completions", json=request).raise_for_status()
        if "kv_consumer" in roles:  # A pool may serve a short prompt in one place. The last step checks its hand-offs.
            assert await fetched(urls[1]) > 0
        assert admin.get(f"{urls[0]}/v1/models").status_code == 401
        wait_until(lambda: admin.post("/admin/api/ListPrefixes", json={}).json()["prefixes"])
        assert [production.list_warnings(log) for log in logs] == [[], [], []]
        assert "memory" in fleet.run(*production.VERIFY, "--skip=speed,load")
