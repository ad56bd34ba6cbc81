"""vLLM's ``enable_kv_checksum`` on the staged path, behind a router, in a fleet where one instance does not have it yet.

``test_direct.py`` covers a direct path, and ``make sim-vllm`` the other kinds of cache.
"""

import asyncio
import contextlib
import sys
from types import SimpleNamespace

import pytest
import pytest_asyncio

from tests.fakes.vllm import router_process
from tests.support.daemons import eventually
from tests.support.tiny_models import tiny_llama
from tests.vllm.support.deployment import AS_ON_GPU, Deployment, hand_off, wait_for_handoffs
from tests.vllm.support.fleet import Server, expected_tokens, make_prompts
from tests.vllm.support.installed import HAS_CHECKSUMS
from tests.vllm.support.servers import ready
from tests.vllm.support.verifying import verify_fleet

pytestmark = [
    pytest.mark.slow,
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.timeout(900),
    pytest.mark.skipif(not HAS_CHECKSUMS, reason="needs vLLM 0.36 or newer: run make test-vllm"),
]

FLAGS = "--attention-backend=CUSTOM"


@pytest_asyncio.fixture(loop_scope="module", scope="module")
async def fleet(tmp_path_factory):
    folder = tmp_path_factory.mktemp("checksums")
    model = tiny_llama(folder / "model", head_dim=32)
    async with contextlib.AsyncExitStack() as stack:
        deployment = Deployment(folder, stack)
        deployment.connector = AS_ON_GPU | {"kv_connector_module_path": "tests.vllm.support.plugins.corrupting"}
        unchecked = await deployment.start("unchecked", model, FLAGS)
        deployment.connector |= {"enable_kv_checksum": True}
        source = await deployment.start("prefill", model, f"{FLAGS} -tp 2")
        target = await deployment.start("decode1", model, FLAGS)
        leaving = await deployment.start("decode2", model, FLAGS)
        await ready([unchecked.url, source.url, target.url, leaving.url])
        await verify_fleet([source.url], [target.url, leaving.url])
        yield SimpleNamespace(
            deployment=deployment, model=model, unchecked=unchecked, source=source, target=target, leaving=leaving
        )


async def hand_off_concurrently(source, target, prompt, name):
    """Send both halves at once, with the parameters that a router would predict."""
    known = await source.prefill([1, 2, 3])
    known.pop("kv_checksums", None)
    prefill = source.complete(prompt, max_tokens=1, kv_transfer_params={"do_remote_decode": True, "transfer_id": name})
    _, [tokens] = await asyncio.gather(prefill, target.generate([prompt], kv_transfer_params=known | {"transfer_id": name}))
    return tokens


@pytest.mark.healthy_fleet
async def test_checksummed_handoffs_succeed_when_prefill_and_decode_are_dispatched_concurrently(fleet):
    prompts = make_prompts("router", 7, 70)
    async with router_process([fleet.source.url], [fleet.target.url]) as http:
        router = Server(http)
        await wait_for_handoffs(router, fleet.target)
        async with fleet.target.counts(received=len(prompts), lost=0):
            assert await router.generate(prompts) == expected_tokens(fleet.model, prompts)


async def test_requests_migrate_off_a_draining_instance_with_kv_checksums_enabled(fleet):
    prompts = make_prompts("move", 4, 40)
    long = {"max_tokens": 200, "ignore_eos": True}
    expected = await asyncio.gather(*(fleet.unchecked.generate([prompt], **long) for prompt in prompts))
    async with router_process([], [], extra=[f"--directory-listen={fleet.deployment.target}"]) as http:

        async def is_whole():
            state = (await http.get("/ready")).json()
            return state["whole"] and sum(state["decode"].values()) == 2

        async def have_started():
            counts = [await each.read_metric("num_requests_running") for each in (fleet.leaving, fleet.target)]
            return sum(counts) == len(prompts)

        await eventually(is_whole, "all instances are announced", 120)
        http.timeout = 300
        async with fleet.target.counts(received=len(prompts), lost=0):  # Each comes from the prefill instance or by a move.
            responses = asyncio.gather(*(Server(http).generate([prompt], **long) for prompt in prompts))
            await eventually(have_started, "all requests run", 60)
            assert await fleet.leaving.read_metric("num_requests_running")
            command = ("-m", "kvferry.cli", "drain", "decode2", f"--router={str(http.base_url).rstrip('/')}", "--timeout=4m")
            drain = await asyncio.create_subprocess_exec(sys.executable, *command)
            assert await drain.wait() == 0
            assert await responses == expected


async def test_kv_checksum_catches_a_flipped_bit(fleet):
    prompts = make_prompts("corrupt", 2, 70)
    expected = expected_tokens(fleet.model, prompts)
    flag = fleet.target.sidecar.socket_dir / "corrupt"
    flag.touch()
    try:
        async with fleet.target.counts(lost=2):
            assert await hand_off(fleet.source, fleet.target, prompts[0]) == expected[0]
            assert await hand_off_concurrently(fleet.source, fleet.target, prompts[1], "corrupt") == expected[1]
    finally:
        flag.unlink()
    assert fleet.target.log.read_text().count("KV checksum mismatch") == 2


async def test_decode_instance_with_checksums_off_accepts_kv_from_a_prefill_instance_with_checksums_on(fleet):
    [prompt] = make_prompts("prefill only", 1, 70)
    async with fleet.unchecked.counts(received=1, lost=0):
        tokens = await hand_off_concurrently(fleet.source, fleet.unchecked, prompt, "prefill only")
    assert [tokens] == expected_tokens(fleet.model, [prompt])


async def test_decode_recomputes_kv_and_logs_why_if_prefill_sends_no_checksums(fleet):
    [prompt] = make_prompts("decode only", 1, 70)
    async with fleet.target.counts(received=0, lost=1):
        tokens = await hand_off_concurrently(fleet.unchecked, fleet.target, prompt, "decode only")
    assert [tokens] == expected_tokens(fleet.model, [prompt])
    assert "the prefill instance sent no KV checksums" in fleet.target.log.read_text()
