"""Hand-offs and audits of Qwen3.5, whose gated delta nets keep a recurrent state, with pipeline parallelism."""

import asyncio
import contextlib
import random
import re

import pytest

from kvferry.config import Engine
from tests.fakes import cluster
from tests.fakes.agent_streams import ONLY_BYTES, TEXT, Sdks, approximate, build_case, count, number_ids, summarize
from tests.fakes.failover import Cutter
from tests.fakes.verify import ADMIN_KEY, audit, call, check_passes, find_faults, get_place
from tests.sglang.support.checks import count_held
from tests.sglang.support.reference import Reference
from tests.sglang.support.rollouts import wait_for_outcome
from tests.sglang.support.servers import PAGE_SIZE, Servers, wait_until
from tests.support.tiny_models import tiny_qwen3_5

# On a CPU, SGLang caches the prefixes of such a model only with one token per page.
FLAGS = "--disable-radix-cache", "--disaggregation-enable-kv-checksum", "--chunked-prefill-size=64"
ENVIRONMENT = {"SGLANG_MAMBA_CONV_DTYPE": "float32"}
NIXL = {"UCX_TLS": "tcp", "UCX_NET_DEVICES": "lo"}
CHECKS = ("hand-off", "speed", "load")
_rng = random.Random(0)
PROMPTS = [_rng.choices(range(256), k=length) for length in (300, 1, 2, 16, 17, 64, 65, 150)]


@pytest.fixture(scope="module")
def qwen(tmp_path_factory):
    """A router over a prefill instance with two stages, and a decode instance with DP attention that reads its pages directly."""
    with Servers(tmp_path_factory.mktemp("run"), tiny_qwen3_5(tmp_path_factory.mktemp("qwen3_5"))) as servers:
        servers.router = servers.start_router("router", f"--admin-key={ADMIN_KEY}")
        servers.options = {"router": servers.router, **ENVIRONMENT, **servers.audit_options}
        options = servers.options | NIXL
        servers.prefill = servers.start_instance("prefill", "prefill", *FLAGS, pp_size=2, KVFERRY_DEVICE_PATH="auto", **options)
        servers.decode = servers.start_instance(
            "decode", "decode", *FLAGS, "--attn-dp-size=2", tp_size=2, KVFERRY_DEVICE_PATH="nixl", **options
        )
        servers.reference = Reference(servers.model, PROMPTS)
        yield servers


@pytest.fixture
def add_decode(qwen):
    """Starts decode instances that leave the fleet after the test. ``kvferry verify`` fails on a sidecar without an engine."""

    def list_names():
        return {each["name"] for each in call(qwen.router.url, "ListInstances")["instances"] if each["state"] != "gone"}

    with Servers(qwen.directory, qwen.model) as servers:
        yield lambda name, **sizes: servers.start_instance(name, "decode", *FLAGS, **sizes, **qwen.options)
    wait_until(lambda: list_names() == {"prefill", "decode"}, "the added instances have left")


@pytest.mark.sglang_ci
def test_recurrent_states_are_handed_off_from_two_pipeline_stages_and_the_audit_locates_a_zeroed_one(qwen):
    qwen.reference.check_pair(qwen.prefill, qwen.decode)
    assert "handing off cache groups: kv, mamba" in qwen.prefill.log.read_text()
    assert qwen.prefill.sidecar.sum_metric('kvferry_sidecar_transfer_bytes_total{path="nixl"')
    assert audit(qwen.router.wait().url, ("prefill", "decode"), PROMPTS[-2])["outcome"] == "right"
    with qwen.planting(when="received", kind="zeroed", layer=2, block=0):
        assert get_place(audit(qwen.router.url, ("prefill", "decode"), PROMPTS[-1])) == ("decode", 0, "layer 2", 9, "hand-off")


@pytest.mark.parametrize(
    ("stream", "fields"),
    [
        pytest.param(True, {}, marks=pytest.mark.sglang_ci, id="stream"),
        pytest.param(False, {}, id="no stream"),
        pytest.param(True, {"regex": "(STO[a-m]){20}", "stop": ["STOP"]}, id="starts of a stop string"),
    ],
)
async def test_request_moves_with_its_recurrent_state(qwen, caplog, stream, fields):
    """The router sees the decode instance under two addresses."""
    case = build_case(TEXT, 40, logprobs=1, ignore_eos=True, **ONLY_BYTES, **fields)
    decode = qwen.decode.wait()
    source, target = (Cutter(decode.url, has_plugin=True) for _ in range(2))

    async def read():
        if stream:
            return summarize(TEXT, await sdks.read(*case))
        return number_ids((await sdks.send(*case, stream=False)).to_dict(), {})

    async with (
        source.listening(1) as first,
        target.listening(1) as second,
        cluster.serving([], prefill=(qwen.prefill.wait().url,), decode=first + second, engine=Engine.SGLANG) as router,
        contextlib.aclosing(Sdks(router.url)) as sdks,
    ):
        expected = await read()
        record = router.router.cluster.registry.records[second[0]]
        target.is_leaving = True
        await cluster.eventually(lambda: not record.is_ready and not count_held(decode), "only one address takes requests", 60)
        decode.post("/slow_down", forward_sleep_time=0.3).raise_for_status()
        try:
            reading = asyncio.create_task(read())
            await cluster.eventually(lambda: count_held(decode) > 4 * PAGE_SIZE, "the output has started a page", 120)
            source.is_leaving = True
            target.is_leaving = False
            await cluster.eventually(lambda: target.num_offers, "the request moves", 60)
            await wait_for_outcome([router], "moved", 1)
        finally:
            decode.post("/slow_down", forward_sleep_time=None).raise_for_status()
        assert await reading == approximate(expected)
        assert await count(router, "moved") == 1
    assert "could not move a request" not in caplog.text
    await cluster.eventually(lambda: not count_held(decode), "the offered state is released", 60)


@pytest.mark.sglang_ci
def test_retracted_request_keeps_its_recurrent_state_under_the_overlap_scheduler(qwen):
    flags = (*FLAGS, "--max-total-tokens=160", "--num-reserved-decode-tokens=1")
    with Servers(qwen.directory, qwen.model) as servers:
        decode = servers.start_instance("small", "decode", *flags, overlaps=True, **ENVIRONMENT)
        reference = Reference(qwen.model, [random.Random(seed).choices(range(256), k=30) for seed in range(4)], 40)
        decode.wait().post("/slow_down", forward_sleep_time=0.03).raise_for_status()  # The requests then run together.
        reference.check_pair(qwen.prefill, decode)
        assert "KV cache pool is full. Retract requests." in decode.log.read_text()


def test_verify_command_passes_on_a_healthy_fleet_and_detects_a_zeroed_recurrent_state(qwen):
    check_passes(qwen.router.wait().url, CHECKS)
    with qwen.planting(when="received", kind="zeroed", layer=2, block=0):
        faults = find_faults(qwen.router.wait().url, "hand-off")
    assert {(*place[:3], place[4]) for place in faults} == {("decode-0", 0, "layer 2", "hand-off")}


@pytest.mark.healthy_fleet
def test_recurrent_states_are_handed_off_to_two_tp_ranks_and_an_audit_locates_a_zeroed_one(qwen, add_decode):
    decode = add_decode("wide", tp_size=2)
    qwen.verify_fleet(qwen.prefill, qwen.decode, decode)
    qwen.reference.check_pair(qwen.prefill, decode)
    assert audit(qwen.router.wait().url, ("prefill", "wide"), PROMPTS[0])["outcome"] == "right"
    with qwen.planting(when="received", kind="zeroed", layer=2, block=0, rank=1):
        assert get_place(audit(qwen.router.url, ("prefill", "wide"), PROMPTS[-1])) == ("wide", 1, "layer 2", 9, "hand-off")


@pytest.mark.healthy_fleet
def test_each_pipeline_stage_of_a_decode_instance_verifies_the_kv_checksum_of_its_own_layers(qwen, add_decode):
    decode = add_decode("deep", pp_size=2)
    qwen.verify_fleet(qwen.prefill, qwen.decode, decode)
    qwen.reference.check_pair(qwen.prefill, decode)
    sent, received = (set(re.findall(r"KV checksum (\d+)", each.log.read_text())) for each in (qwen.prefill, decode))
    assert len(sent & received) >= 2 * len(PROMPTS)
