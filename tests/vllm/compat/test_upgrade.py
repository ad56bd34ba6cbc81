"""A vLLM with the released connector exchanges KV with one that runs this version, if both have a current sidecar."""

import contextlib

import httpx
import pytest

from tests.support import released
from tests.support.daemons import Daemon, directory_server, eventually
from tests.support.tiny_models import tiny_gemma3, tiny_llama
from tests.vllm.support.engines import POOL_BYTES
from tests.vllm.support.fleet import Server, expected_tokens, make_prompts
from tests.vllm.support.installed import OTHER_PYTHON, PYTHON
from tests.vllm.support.servers import kvferry_of, minimal_config, ready, serving

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm")]


@pytest.mark.parametrize(("commit", "has_same_digest"), [*((each, True) for each in released.COMMITS), ("97bb76ba", False)])
async def test_instances_of_an_earlier_and_the_current_release_hand_off_both_ways(tmp_path, commit, has_same_digest):
    """The first two releases run on vLLM 0.32 at most. With a release's own digest and sidecar, prompts are recomputed."""
    has_windows = commit != "0a052db"
    model = tiny_gemma3(tmp_path / "model", window=97) if has_windows else tiny_llama(tmp_path / "model", head_dim=32)
    socket = tmp_path / "directory.sock"
    checkout = released.check_out(tmp_path / "released", commit)
    if has_same_digest:
        released.backport_checkpoint_digest(tmp_path / "released")
    versions = (("old", checkout, kvferry_of, OTHER_PYTHON or PYTHON), ("new", (), minimal_config, PYTHON))
    async with directory_server(socket) as directory, contextlib.AsyncExitStack() as stack:
        servers = []
        urls = []
        for name, within, configure, python in versions:
            sidecar_within = () if has_same_digest else within
            sidecar = Daemon(name, tmp_path, f"unix:{socket}", "--path=tcp", pool_bytes=POOL_BYTES, within=sidecar_within)
            stack.push_async_callback(sidecar.close)
            await sidecar.ready(directory)
            log = tmp_path / f"{name}.serve.log"
            server = serving(model, log, configure(sidecar), within=within, forks=not within, python=python)
            urls.append(await stack.enter_async_context(server))
            http = httpx.AsyncClient(base_url=urls[-1], timeout=120, trust_env=False, headers={"connection": "close"})
            servers.append(Server(await stack.enter_async_context(http), log, sidecar))
        await ready(urls)
        old, new = servers
        prompts = make_prompts("upgrade", 4)
        cases = zip(prompts, expected_tokens(model, prompts), strict=True)

        async def hand_off(prefill, decode, counts, **overrides):
            prompt, expected = next(cases)
            params = await prefill.prefill(prompt)
            async with decode.counts(**counts):
                assert await decode.generate([prompt], kv_transfer_params=params | overrides) == [expected]
            return f"{params['remote_host']}:{params['remote_port']}"

        if not has_same_digest:
            await hand_off(old, new, {"received": 0})
            await hand_off(new, old, {"received": 0})
            return
        is_relayed = await hand_off(old, new, {"received": 1}) == old.sidecar.info.control
        assert is_relayed == (commit != "0a052db"), "the first release's connector listens itself"
        assert await hand_off(new, old, {"received": 1}) == new.sidecar.info.control
        await hand_off(old, new, {"lost": 1}, remote_request_id="unknown")  # recomputed under the minimal configuration

        await new.sidecar.stop()
        assert (await new.prefill([1] * 40))["do_remote_prefill"] is False
        new.sidecar.start()
        await new.sidecar.ready(directory)

        async def is_attached():
            return new.log.read_text().count("attached to new@") == 2

        await eventually(is_attached, "attached again", 60)
        assert await hand_off(new, old, {"received": 1}) == new.sidecar.info.control, "the first response has the new port"
