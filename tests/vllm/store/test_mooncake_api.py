"""vLLM's own ``MooncakeStoreConnector`` over our Mooncake API."""

import json
import random
import sys

import httpx
import pytest

from tests.fakes.cluster import eventually
from tests.support.tiny_models import VOCAB_SIZE, tiny_llama
from tests.vllm.support.installed import PYTHON
from tests.vllm.support.servers import fetched, ready, serving
from tests.workers.conftest import start_sidecar  # noqa: F401

pytestmark = [pytest.mark.timeout(900), pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm")]

BLOCK = 32
CONNECTOR = {"kv_connector": "MooncakeStoreConnector", "kv_role": "kv_both"}


async def test_mooncake_connector_hits_the_store_until_it_is_reset(start_sidecar, tmp_path, monkeypatch):  # noqa: F811
    sidecar = start_sidecar(store_bytes="64MiB")
    model = tiny_llama(tmp_path / "model", head_dim=32)
    (config := tmp_path / "mooncake.json").write_text(json.dumps({"protocol": "tcp"}))
    monkeypatch.setenv("MOONCAKE_CONFIG_PATH", str(config))
    monkeypatch.setenv("KVFERRY_SOCKET_DIR", str(sidecar.path))
    monkeypatch.setenv("KVFERRY_MOONCAKE_NAMESPACE", "tiny-float32-tp1")
    monkeypatch.setenv("PYTHONHASHSEED", "0")  # seeds vLLM's block hashes
    prompts = [random.Random(length).choices(range(VOCAB_SIZE), k=length) for length in (33, 100, 200)]
    num_stored = sum(len(prompt) // BLOCK * BLOCK for prompt in prompts)

    def serve(name):
        launcher = (sys.executable, "-m", "kvferry.workers.mooncake")
        return serving(model, tmp_path / f"{name}.log", CONNECTOR, within=launcher)

    async with httpx.AsyncClient(trust_env=False, timeout=300) as http:

        async def generate(url):
            body = {"model": "tiny", "prompt": prompts, "max_tokens": 8, "temperature": 0, "return_token_ids": True}
            response = await http.post(f"{url}/v1/completions", json=body | {"ignore_eos": True})
            return [choice["token_ids"] for choice in response.raise_for_status().json()["choices"]]

        async def reset(url, **params):
            async def has_succeeded():  # It fails while saves hold blocks.
                return (await http.post(f"{url}/reset_prefix_cache", params=params)).json()["success"]

            await eventually(has_succeeded, "the cache is reset", 60)

        async with serve("first") as url:
            await ready([url])
            computed = await generate(url)
            assert await fetched(url) == 0
            await reset(url)
        async with serve("second") as url:
            await ready([url])
            assert await generate(url) == computed
            assert await fetched(url) == num_stored
            await reset(url, reset_external="true")
            assert await generate(url) == computed
            assert await fetched(url) == num_stored
