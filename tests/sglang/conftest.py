"""Tests against real SGLang on the CPU. ``make test-sglang`` runs them."""

import json
import shutil
from types import SimpleNamespace

import pytest

from tests.fakes.verify import ADMIN_KEY
from tests.sglang.support.checks import PAGE_BYTES, PROMPTS, read_tokens
from tests.sglang.support.servers import AGENT_FLAGS, PYTHON, Servers, wait_for_instances
from tests.support import patient_router
from tests.support.tiny_models import add_tool_calls, tiny_llama
from tests.vllm.support.models import tiny_moe


@pytest.fixture(scope="session", autouse=True)
def _require_environment():
    if not PYTHON:
        pytest.skip("KVFERRY_SGLANG_PYTHON is not set; run `make test-sglang`")
    with open("/proc/net/route") as routes:  # noqa: PTH123
        assert len(routes.readlines()) <= 1, "start pytest through tests/sglang/run, which isolates the network"


@pytest.fixture(scope="session")
def model(tmp_path_factory):
    return tiny_llama(tmp_path_factory.mktemp("llama"))


@pytest.fixture(scope="module")
def servers(tmp_path_factory, model):
    with Servers(tmp_path_factory.mktemp("run"), model) as running:
        yield running


@pytest.fixture(scope="session")
def reference(tmp_path_factory, model):
    """A server without kvferry, which may still be starting."""
    with Servers(tmp_path_factory.mktemp("single"), model) as servers:
        yield servers.start_sglang("single")


@pytest.fixture(scope="session")
def fleet(tmp_path_factory, model, reference):
    """A router over a discovered pair, and a single server's tokens for PROMPTS. Tests leave it healthy.

    Chunks and staging pools are small, so that long prompts move in several parts.
    """
    with Servers(tmp_path_factory.mktemp("fleet"), model) as servers:
        router = servers.start_router("router")
        options = {"router": router, "KVFERRY_STAGING_BYTES": str(32 * PAGE_BYTES)}
        prefill = servers.start_instance("prefill", "prefill", "--chunked-prefill-size=128", **options)
        decode = servers.start_instance("decode", "decode", **options)
        expected = read_tokens(reference.wait().generate(PROMPTS))
        yield SimpleNamespace(
            prefill=prefill.wait(),
            decode=decode.wait(),
            instances=[prefill, decode],
            router=router.wait(),
            single=reference,
            expected=expected,
        )


@pytest.fixture(scope="session")
def pool(tmp_path_factory, model, reference):
    """A router over two discovered plain servers with stores, and a server without kvferry. Tests leave them healthy.

    The second has the overlap scheduler.
    """
    with Servers(tmp_path_factory.mktemp("pool"), model) as servers:
        router = servers.start_router("router", f"--admin-key={ADMIN_KEY}", module=patient_router.MODULE)
        options = {"router": router, "has_store": True, **servers.audit_options}
        instances = [
            servers.start_instance("s0", "both", **options),
            servers.start_instance("s1", "both", overlaps=True, **options),
        ]
        wait_for_instances(router, *instances)
        yield SimpleNamespace(instances=instances, router=router, single=reference.wait(), servers=servers)


@pytest.fixture
def deployment(request):
    """``fleet`` or ``pool``. The first of its ``instances`` computes prompts, and the last one decodes."""
    return request.getfixturevalue(request.param)


@pytest.fixture
def agent_deployment(request):
    """``agents`` or ``agent_pool``."""
    return request.getfixturevalue(request.param)


@pytest.fixture(scope="session")
def agent_pool(tmp_path_factory):
    """As ``agents``, but both ``decodes`` are plain servers with stores, and there is no ``prefill`` instance."""
    model = add_tool_calls(tiny_llama(tmp_path_factory.mktemp("llama")))
    with Servers(tmp_path_factory.mktemp("run"), model) as servers:
        router = servers.start_router("router", f"--admin-key={ADMIN_KEY}")
        options = {"router": router, "has_store": True, **servers.audit_options}
        decodes = [
            servers.start_instance("d0", "both", *AGENT_FLAGS, "--chunked-prefill-size=64", **options),
            servers.start_instance("d1", "both", *AGENT_FLAGS, "--incremental-streaming-output", overlaps=True, **options),
        ]
        wait_for_instances(router, *decodes)
        yield SimpleNamespace(prefill=None, decodes=decodes, router=router, model=model, servers=servers)


@pytest.fixture(scope="session")
def agents(tmp_path_factory):
    """A router over a prefill and two decode instances with parsers. Tests leave them healthy.

    The second differs only harmlessly: in its model's path, its memory, the overlap scheduler and incremental output.
    """
    model = add_tool_calls(tiny_llama(tmp_path_factory.mktemp("llama")))
    copy = shutil.copytree(model, tmp_path_factory.mktemp("copy") / "llama")
    differences = (f"--model-path={copy}", "--max-total-tokens=8192", "--incremental-streaming-output")
    with Servers(tmp_path_factory.mktemp("run"), model) as servers:
        router = servers.start_router("router", f"--admin-key={ADMIN_KEY}")
        options = {"router": router, **servers.audit_options}
        prefill = servers.start_instance("prefill", "prefill", *AGENT_FLAGS, **options)
        decodes = [
            servers.start_instance("d0", "decode", *AGENT_FLAGS, **options),
            servers.start_instance("d1", "decode", *AGENT_FLAGS, *differences, overlaps=True, **options),
        ]
        for server in (prefill, *decodes, router):
            server.wait()
        yield SimpleNamespace(prefill=prefill, decodes=decodes, router=router, model=model, servers=servers)


@pytest.fixture(scope="session")
def moe(tmp_path_factory):
    """A router over a pair that returns every per-token output. It combines features, so that CI starts only these two servers.

    The prefill instance has two DP ranks, a store, KV events and small chunks. The decode instance has a prefix cache, and
    retracts a request from each batch of several as if it were out of memory. Both use the overlap scheduler.
    Tests leave the pair healthy.
    """
    with Servers(tmp_path_factory.mktemp("moe"), tiny_moe(tmp_path_factory.mktemp("qwen3-moe"))) as servers:
        router = servers.start_router("router", f"--admin-key={ADMIN_KEY}", module=patient_router.MODULE)
        flags = "--enable-return-routed-experts", "--enable-return-hidden-states"
        options = {"router": router, "overlaps": True, "SGLANG_ENABLE_DISAGG_SAMPLING_MASK": "1", **servers.audit_options}
        events = json.dumps({"publisher": "zmq", "endpoint": f"ipc://{servers.directory}/events"})
        prefill = servers.start_instance(
            *("prefill", "prefill", *flags, "--dp-size=2", "--chunked-prefill-size=128", f"--kv-events-config={events}"),
            has_store=True,
            SGLANG_CPU_OMP_THREADS_BIND="0|1",
            **options,
        )
        decode = servers.start_instance(
            "decode", "decode", *flags, "--disaggregation-decode-enable-radix-cache", SGLANG_TEST_RETRACT="1", **options
        )
        yield SimpleNamespace(prefill=prefill.wait(), decode=decode.wait(), router=router.wait(), servers=servers, flags=flags)
