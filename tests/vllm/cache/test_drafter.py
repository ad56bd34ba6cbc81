"""A real vLLM with an EAGLE drafter, beside one without."""

import contextlib
import json

import pytest

from tests.fakes.vllm import router_process
from tests.support.daemons import eventually
from tests.support.tiny_models import tiny_eagle, tiny_llama
from tests.vllm.support.deployment import Deployment, hand_off
from tests.vllm.support.fleet import Server, expected_tokens, make_prompts
from tests.vllm.support.installed import OTHER_PYTHON, PYTHON
from tests.vllm.support.servers import ready

pytestmark = [pytest.mark.timeout(900), pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm")]


async def test_drafter_on_one_side_only_is_named_by_the_router_and_in_the_decode_instances_log(tmp_path):
    model = tiny_llama(tmp_path / "model", head_dim=32)
    drafter = tiny_eagle(tmp_path / "small", is_for_sglang=False, head_dim=32)
    config = json.dumps({"method": "eagle", "model": str(drafter), "num_speculative_tokens": 1}, separators=(",", ":"))
    prompts = make_prompts("drafter", 1)
    expected = expected_tokens(model, prompts)
    async with contextlib.AsyncExitStack() as stack:
        deployment = Deployment(tmp_path, stack)
        python = OTHER_PYTHON or PYTHON
        prefill = await deployment.start("prefill", model, "", python)
        decode = await deployment.start("decode", model, f"--speculative-config={config}", python)
        await ready([prefill.url, decode.url])
        router = Server(
            await stack.enter_async_context(router_process([], [], extra=[f"--directory-listen={deployment.target}"]))
        )

        async def is_mismatch_known():
            return (await router.http.get("/ready")).json()["incompatible"]

        await eventually(is_mismatch_known, "the router has compared the instances", 60)
        why = (await router.http.get("/ready")).json()["why"]
        assert "--speculative-config: no draft model here, eagle drafter small there" in why
        assert await router.generate(prompts) == expected

        await decode.reset_prefix_cache()
        async with decode.counts(received=0, lost=1):
            assert [await hand_off(prefill, decode, prompts[0])] == expected
        assert "give both sides the same speculative decoding settings" in decode.log.read_text()
