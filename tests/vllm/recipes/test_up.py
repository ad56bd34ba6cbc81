"""``kvferry up --engine vllm`` with a TP2 prefill instance that has a store, and a TP1 decode instance."""

import asyncio
import os
import re

import httpx
import pytest

from kvferry.control import Empty
from kvferry.proto.codec import api, rpc
from tests.support.daemons import eventually
from tests.support.tiny_models import tiny_llama
from tests.system.e2e.cluster_process import children, command_line
from tests.vllm.support.checks.admin_checks import check_admin_api
from tests.vllm.support.engines import ENVIRONMENT, START_SECONDS
from tests.vllm.support.fleet import Server, expected_tokens, make_prompts
from tests.vllm.support.installed import PYTHON

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm"),
]


async def query(target, method):
    async with rpc.connect(target) as channel:
        return await rpc.call(channel, method, Empty(), 30, target)


def connect(url):
    return httpx.AsyncClient(base_url=url, timeout=120, trust_env=False, headers={"connection": "close"})


async def check_rolling_update(router, prefill, decode, checkpoint, prompts):
    """The router stops using the outdated prefill instance, and must pair it again although it gets no requests."""
    expected = expected_tokens(checkpoint, prompts)
    for server, is_whole in ((decode, False), (prefill, True)):
        await server.reload(checkpoint)
        await decode.reset_prefix_cache()

        async def router_has_noticed(is_whole=is_whole):
            return (await router.http.get("/ready")).json()["whole"] == is_whole

        await eventually(router_has_noticed, "the router has the new fingerprint", 60)
        async with decode.counts(received=len(prompts) * is_whole, lost=0), prefill.counts(fetched=0):
            assert await router.generate(prompts) == expected


async def test_one_router_and_two_sidecars_serve_mixed_tp_sizes(tmp_path):
    model = tiny_llama(tmp_path / "tiny", head_dim=32)
    prompts = make_prompts("up")
    expected = expected_tokens(model, prompts)
    flags = (
        *("--engine=vllm", f"--model={model}", "--port=0", f"--run-dir={tmp_path / 'run'}", "--context=1024"),
        *("--prefill-tp-size=2", "--pool-bytes=64MiB", "--store-bytes=64MiB"),
        "--vllm-args=--enforce-eager --block-size 32 --max-num-seqs 8 --max-num-batched-tokens 256",
    )
    environment = os.environ | ENVIRONMENT | {"VLLM_SERVER_DEV_MODE": "1"}
    del environment["VLLM_CPU_KVCACHE_SPACE"]
    command = (PYTHON, "-m", "kvferry.cli", "up", *flags)
    process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE, env=environment)
    try:
        banner = await asyncio.wait_for(process.stdout.readuntil(b"/v1\n"), START_SECONDS)
        key = re.search(r"#key=(\S+)", rest := (await process.stdout.readuntil(b"Ctrl-C")).decode())[1]
        lines = [command_line(pid) for pid in children(process.pid)]
        assert [sum(word in line for line in lines) for word in ("router", "daemon", "kvferry.cli.vllm_server")] == [1, 2, 2]
        nodes = {node.address.node: node for node in await query(f"unix:{tmp_path}/run/directory.sock", api.LIST_NODES)}
        assert nodes.keys() == {"decode-0", "prefill-0", "prefill-0.rank1", "prefill-0.store0"}
        urls = (banner.decode().split()[-1].removesuffix("/v1"), nodes["prefill-0"].engine.url, nodes["decode-0"].engine.url)
        async with connect(urls[0]) as first, connect(urls[1]) as second, connect(urls[2]) as third:
            router, prefill, decode = map(Server, (first, second, third))
            for num_fetched in (0, len(prompts)):
                async with decode.counts(received=len(prompts), lost=0), prefill.counts(fetched=num_fetched):
                    assert await router.generate(prompts) == expected
                await asyncio.gather(prefill.reset_prefix_cache(), decode.reset_prefix_cache())
        shard_bytes = 7 * 32 * 3 * 2 * 32 * 4  # blocks, tokens, layers, K and V, one head of 32, float32
        for name in ("prefill-0", "prefill-0.rank1"):
            handoffs = (await query(nodes[name].control, api.GET_STATUS)).handoffs
            assert [(each.error, each.report.bytes) for each in handoffs] == [(None, shard_bytes)] * 2 * len(prompts)
        async with connect(urls[0]) as first, connect(urls[1]) as second, connect(urls[2]) as third:
            await check_rolling_update(
                *map(Server, (first, second, third)), tiny_llama(tmp_path / "new", 1, head_dim=32), prompts
            )
            assert all(text in rest for text in (*urls, "/run/logs"))
            await check_admin_api(*map(Server, (first, second, third)), key)
    finally:
        if process.returncode is None:
            process.terminate()
        await process.communicate()
    assert process.returncode == 0
