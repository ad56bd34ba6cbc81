"""Hand-offs between real vLLMs whose sidecars and router require mTLS."""

import contextlib

import httpx
import pytest

from kvferry.errors import PeerUnavailableError
from kvferry.proto.codec import api, rpc
from tests.fakes.vllm import router_process
from tests.support.certificates import Pki
from tests.support.daemons import Daemon, directory_server
from tests.support.tiny_models import tiny_llama
from tests.vllm.support.engines import POOL_BYTES
from tests.vllm.support.fleet import Server, expected_tokens, make_prompts
from tests.vllm.support.installed import PYTHON
from tests.vllm.support.servers import kvferry_of, ready, serving
from tests.vllm.support.verifying import verify_fleet

pytestmark = [pytest.mark.timeout(900), pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm")]


@pytest.mark.healthy_fleet
async def test_secured_instances_hand_off_both_ways(tmp_path):
    """One engine has no certificate and relies on its sidecar. The other has the sidecar's certificate."""
    model = tiny_llama(tmp_path / "model", head_dim=32)
    socket = tmp_path / "directory.sock"
    pki = Pki(tmp_path / "pki")
    certificate = {"mtls_dir": str(pki / "sidecar")}
    flags = ("--path=tcp", f"--mtls-dir={pki / 'sidecar'}", f"--store-bytes={POOL_BYTES}")
    async with directory_server(socket, knows_blocks=True) as directory, contextlib.AsyncExitStack() as stack:
        servers = []
        urls = []
        for name, settings in (("plain", {}), ("certified", certificate)):
            sidecar = Daemon(name, tmp_path, f"unix:{socket}", *flags, pool_bytes=POOL_BYTES)
            stack.push_async_callback(sidecar.close)
            await sidecar.ready(directory)
            log = tmp_path / f"{name}.serve.log"
            urls.append(await stack.enter_async_context(serving(model, log, kvferry_of(sidecar, **settings))))
            http = httpx.AsyncClient(base_url=urls[-1], timeout=120, trust_env=False, headers={"connection": "close"})
            servers.append(Server(await stack.enter_async_context(http), log, sidecar))
        await ready(urls)
        await verify_fleet(urls, urls, f"--mtls-dir={pki / 'router'}")
        plain, certified = servers
        first, *rest = prompts = make_prompts("mtls", 6)
        expected = expected_tokens(model, prompts)

        async with plain.counts(received=1, lost=0):
            assert await plain.generate([first], kv_transfer_params=await certified.prefill(first)) == expected[:1]
        async with (
            router_process(urls[:1], urls[1:], extra=[f"--mtls-dir={pki / 'router'}"]) as router,
            certified.counts(received=len(rest), lost=0),
        ):
            assert await Server(router).generate(rest) == expected[1:]

        for target in (certified.sidecar.info.control, plain.sidecar.info.control):
            async with rpc.connect(target) as stranger:
                with pytest.raises(PeerUnavailableError, match="--mtls-dir"):
                    await rpc.call(stranger, api.DECLINE, "request", 30, target)
        assert not any("rejected" in server.sidecar.log.read_text() for server in servers)
