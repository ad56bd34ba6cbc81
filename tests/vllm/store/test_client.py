"""The Python client with real vLLM and the packages of its environment."""

import os
import subprocess

import httpx
import pytest
from transformers import AutoModelForCausalLM

import kvferry
from tests.support.daemons import processes
from tests.support.tiny_models import tiny_llama
from tests.vllm.support.engines import ENVIRONMENT, preload_vllm
from tests.vllm.support.fleet import NUM_OUTPUT_TOKENS, expected_tokens
from tests.vllm.support.installed import PYTHON
from tests.vllm.support.servers import kvferry_of, ready, serving

pytestmark = pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm")

PROMPT = list(range(10, 50))


@pytest.mark.vllm_ci
def test_transformers_prefix_cache_example_runs_in_vllms_python_environment():
    command = [preload_vllm(PYTHON), "-m", "examples.transformers_prefix_cache"]
    ran = subprocess.run(command, env=os.environ | ENVIRONMENT, capture_output=True, text=True, check=False)
    assert ran.stdout.endswith("64 of 95 tokens were cached\n"), ran.stderr


async def test_model_with_tied_embeddings_refuses_untied_weights(tmp_path):
    old, untied, new = (
        tiny_llama(tmp_path / f"model{seed}", seed, head_dim=32, tie_word_embeddings=seed != 1) for seed in range(3)
    )
    async with (
        processes(tmp_path, pool_bytes=64 << 20) as daemons,
        serving(old, tmp_path / "vllm.log", kvferry_of(daemons.source)) as url,
        kvferry.AsyncClient() as trainer,
        httpx.AsyncClient(base_url=url, trust_env=False, timeout=120) as http,
    ):

        async def update(checkpoint):
            state = {name: each.clone() for name, each in AutoModelForCausalLM.from_pretrained(checkpoint).state_dict().items()}
            call = {
                "method": "kvferry_fetch_weights",
                "kwargs": {"handle": await trainer.publish_weights(checkpoint.name, state)},
            }
            return (await http.post("/collective_rpc", json=call)).json()["results"][0]

        async def generate():
            await http.post("/reset_prefix_cache")
            options = {"max_tokens": NUM_OUTPUT_TOKENS, "temperature": 0, "ignore_eos": True, "return_token_ids": True}
            return [(await http.post("/v1/completions", json={"prompt": PROMPT, **options})).json()["choices"][0]["token_ids"]]

        await ready([url])
        assert "uses its input embeddings as lm_head.weight" in (await update(untied)).get("error", "")
        assert await generate() == expected_tokens(old, [PROMPT])
        assert "handle" in await update(new)
        assert await generate() == expected_tokens(new, [PROMPT]) != expected_tokens(old, [PROMPT])
