"""The calls in docs/operate/weights.md update a pair of real vLLM instances, which then hand off again."""

import asyncio
import contextlib
import os
import subprocess
import sys

import httpx
import pytest
from transformers import AutoModelForCausalLM

import kvferry
from tests.fakes.stores import ADMIN_KEY
from tests.support.daemons import eventually
from tests.support.guides import read_blocks, read_sessions
from tests.support.tiny_models import tiny_llama
from tests.vllm.support.deployment import Deployment, wait_for_handoffs
from tests.vllm.support.fleet import expected_tokens, make_adapter, make_prompts
from tests.vllm.support.installed import PYTHON

PAGE = "operate/weights.md"

pytestmark = [
    pytest.mark.slow,
    pytest.mark.extended,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm"),
]


async def run_on_each(instances, command, expected_output):
    for instance in instances:
        url = str(instance.http.base_url).rstrip("/")
        environment = os.environ | {"ENGINE": url, "ROUTER": url, "ADMIN_KEY": ADMIN_KEY}
        output = await asyncio.to_thread(subprocess.check_output, ["sh", "-ec", command], env=environment, text=True)
        assert output.startswith(expected_output)


async def run_session(router, key_file, command):
    """Run a ``kvferry`` command of the guide, and return its exit status and its lines."""
    arguments = [sys.executable, "-m", "kvferry.cli", *command.split()[1:], f"--admin-key-file={key_file}"]
    environment = os.environ | {"KVFERRY_ROUTER": str(router.http.base_url)}
    process = await asyncio.create_subprocess_exec(*arguments, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    output, _ = await process.communicate()
    return process.returncode, output.decode().splitlines()


def publish_from_trainer(router, checkpoint):
    _, code = read_blocks(PAGE, "python")
    names = {"httpx": httpx, "router": str(router.http.base_url).rstrip("/"), "admin_key": ADMIN_KEY, "step": 300}
    with kvferry.Client() as trainer:
        exec(code, names | {"trainer": trainer, "model": AutoModelForCausalLM.from_pretrained(checkpoint)})  # noqa: S102


async def test_handoffs_work_after_each_weight_update_procedure_in_the_guide(tmp_path, monkeypatch):
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    set_version, load, unload = read_blocks(PAGE, "sh")
    (update, updated), (like, liked) = read_sessions(PAGE)
    prompts = make_prompts("weights guide", count=1)
    key_file = tmp_path / "admin.key"
    key_file.write_text(ADMIN_KEY)
    async with contextlib.AsyncExitStack() as stack:
        deployment = Deployment(tmp_path, stack)
        pair = await deployment.start_pair(tiny_llama(tmp_path / "step-0", head_dim=32), "--enable-lora", "--enable-lora")
        prefill, decode = pair
        router = await deployment.start_router(decode, f"--admin-key-file={key_file}")

        async def is_whole():
            return (await router.http.get("/ready")).json()["why"] is None

        async def check_serves(checkpoint, version, **fields):
            await wait_for_handoffs(router, decode)
            await eventually(is_whole, "the fleet is whole", 60)
            async with decode.counts(received=1, lost=0):
                assert await router.generate(prompts, **fields) == expected_tokens(checkpoint, prompts)
            assert (await router.complete(prompts[0]))["kvferry"]["weights"] == [version]
            stream = await router.post("/v1/completions", model="tiny", prompt=prompts[0], max_tokens=3, stream=True)
            assert f'"weights":["{version}"]' in stream.text
            assert "kvferry_versions" not in stream.text

        async def is_degraded():
            return not await is_whole()

        async def update_in_turn(command):
            await run_on_each(pair[:1], command, '{"results":[null]}')
            await eventually(is_degraded, "the router has noticed the first update", 60)
            await run_on_each(pair[1:], command, '{"results":[null]}')

        status, lines = await run_session(router, key_file, update.replace("/models", str(tmp_path)))
        assert status == 1
        assert "it is not a directory" in lines[-1]
        wider = tiny_llama(tmp_path / "wider", 1, head_dim=64)
        status, lines = await run_session(router, key_file, f"kvferry weights wider --checkpoint {wider}")
        assert status == 1
        assert "has the shape" in lines[-1]
        reloaded = tiny_llama(tmp_path / "step-200", 1, head_dim=32)
        status, lines = await run_session(router, key_file, update.replace("/models", str(tmp_path)))
        assert (status, lines[-1]) == (0, updated.splitlines()[-1])
        await check_serves(reloaded, "run-7/step-200")

        async def wait_for_reason(text):
            async def is_given():
                return text in (await router.http.get("/ready")).text

            await eventually(is_given, f"/ready says {text}", 60)

        assert (await run_session(router, key_file, "kvferry weights --clear"))[0] == 0
        failing = {"method": "reload_weights", "kwargs": {"weights_path": str(tmp_path / "missing")}}
        assert (await prefill.http.post("/collective_rpc", json=failing)).is_server_error
        refused = await prefill.http.post("/v1/completions", json={"model": "tiny", "prompt": prompts[0]})
        assert refused.is_server_error  # Without the refusal, this request would crash the engine.
        await wait_for_reason("reload_weights raised")
        assert await router.generate(prompts) == expected_tokens(reloaded, prompts)
        assert (await run_session(router, key_file, update.replace("/models", str(tmp_path))))[0] == 0
        await decode.reset_prefix_cache()
        await check_serves(reloaded, "run-7/step-200")

        merged = make_adapter(reloaded, tmp_path / "v2", seed=1)
        await run_on_each([router], load.replace("/adapters", str(tmp_path)), "Success")
        await check_serves(merged, "run-7/step-200", model="tuned-v2")
        await run_on_each([router], unload.replace("tuned-v1", "tuned-v2"), "Success")

        assert (await run_session(router, key_file, "kvferry weights --clear"))[0] == 0
        await update_in_turn(set_version)
        status, lines = await run_session(router, key_file, like.replace("decode-0", "decode"))
        assert (status, lines[-1]) == (0, liked.strip())
        await check_serves(reloaded, "run-7/step-1")
        assert "weights identified by version: run-7/step-1" in decode.log.read_text()

        async def has_stored(num_blocks):
            query = {"prefix": {"token_ids": prompts[0]}, "instance": "prefill.store0"}
            response = await router.post("/admin/api/LocatePrefix", {"authorization": f"Bearer {ADMIN_KEY}"}, **query)
            return response.json()["matches"][0]["numCachedBlocks"] == num_blocks

        await eventually(lambda: has_stored(len(prompts[0]) // 32), "the prompt is found under the named weights")
        await prefill.rpc("kvferry_set_weight_version", version="run-7/step-2")
        await eventually(lambda: has_stored(0), "the previous weights' blocks are no match")
        await wait_for_reason("run-7/step-2 here, version:run-7/step-1 there")

        trained = tiny_llama(tmp_path / "step-300", 2, head_dim=32)
        await asyncio.to_thread(publish_from_trainer, router, trained)
        await check_serves(trained, "run-7/step-300")
