"""The KV audit on real SGLang: ``kvferry verify`` passes on healthy fleets, and planted faults are located."""

import json
import random
from types import SimpleNamespace

import pytest

from tests.fakes.verify import ADMIN_KEY, audit, call, check_passes, count_stored, find_faults, get_place, select, verify
from tests.sglang.support.checks import flush
from tests.sglang.support.servers import Servers, build_hicache_arguments, wait_until
from tests.support.tiny_models import VOCAB_SIZE, tiny_deepseek, tiny_gemma3

pytestmark = pytest.mark.timeout(1800)

PAIR = ("prefill", "decode")
AUDITING = (f"--admin-key={ADMIN_KEY}", "--audit-rate=1")
CHECKS = ("hand-off", "speed", "memory", "load")


@pytest.fixture(scope="module")
def pair(servers):
    """TP2 with a store to TP1, behind a router that audits every request."""
    router = servers.start_router("router", *AUDITING)
    options = {"router": router, **servers.audit_options}
    prefill = servers.start_instance("prefill", "prefill", "--chunked-prefill-size=128", has_store=True, tp_size=2, **options)
    decode = servers.start_instance("decode", "decode", **options)
    servers.verify_fleet(prefill, decode)
    return SimpleNamespace(prefill=prefill.wait(), decode=decode.wait(), router=router.wait(), url=router.url)


def draw(seed, length):
    return random.Random(seed).choices(range(VOCAB_SIZE), k=length)


def run_audited(pair, send, outcome):
    """Send a request, and require that the continuous audit ends with ``outcome``."""

    def count(labels=""):
        return pair.router.sum_metric("kvferry_audits_total" + labels)

    num_audits = count()
    num_expected = count(labels := f'{{outcome="{outcome}"}}')
    assert "kvferry_audit" not in send().raise_for_status().text
    wait_until(lambda: count() > num_audits, "the request is audited")
    assert count(labels) == num_expected + 1


@pytest.mark.sglang_ci
@pytest.mark.healthy_fleet
def test_verify_command_passes_on_a_data_parallel_moe_model_and_an_audit_locates_injected_corruption(moe):
    moe.servers.verify_fleet(moe.prefill, moe.decode)
    check_passes(moe.router.url, CHECKS, "--skip=failover")
    with moe.servers.planting(when="received", kind="foreign", layer=1, block=2):
        assert get_place(audit(moe.router.url, PAIR, draw("moe", 70))) == ("decode", 0, "layer 1", 2, "hand-off")


@pytest.mark.sglang_ci
@pytest.mark.parametrize(
    ("kind", "place"), [("scaled", ("layer 0", 0)), ("bit", ("layer 1", 2)), ("token counts", ("metadata", 4))]
)
def test_audit_locates_the_smallest_corruption_of_a_handoff(moe, kind, place):
    with moe.servers.planting(when="received", kind=kind, layer=1, block=2):
        assert get_place(audit(moe.router.url, PAIR, draw(kind, 70))) == ("decode", 0, *place, "hand-off")


@pytest.mark.sglang_ci
def test_audit_detects_a_changed_first_token(moe):
    with moe.servers.planting(when="received", kind="first token"):
        answer = audit(moe.router.url, PAIR, draw("first token", 20))
    assert answer["outcome"] == "wrong"
    assert "first token" in str(answer["finding"])


@pytest.mark.sglang_ci
def test_verify_passes_for_a_request_migration_and_a_failover(agents):
    check_passes(agents.router.url, ("move", "failover"), select("move", "failover"))


@pytest.mark.parametrize("check", ["move", "failover"])
def test_verify_locates_a_flipped_bit_in_a_resumed_request(agents, check):
    with agents.servers.planting(when="resumed", kind="bit", layer=1, block=0):
        assert {place[1:] for place in find_faults(agents.router.url, check)} == {(0, "layer 1", 0, "hand-off")}


def list_stored(pair):
    return {each["key"] for each in call(pair.url, "ListPrefixes", page_size=500)["prefixes"]}


@pytest.mark.healthy_fleet
def test_verify_command_passes_on_a_healthy_fleet_and_leaves_no_test_kv_in_the_store(pair):
    before = list_stored(pair)
    check_passes(pair.url, CHECKS)
    assert list_stored(pair) <= before


@pytest.mark.parametrize("kind", ["foreign", "heads", "twice"])
def test_verify_locates_a_corrupted_handoff(servers, pair, kind):
    with servers.planting(when="received", kind=kind, layer=1, block=1):
        assert find_faults(pair.url, "hand-off") == {("decode-0", 0, "layer 1", 1, "hand-off")}


@pytest.mark.parametrize(
    ("fault", "place"),
    [
        ({"when": "computed", "kind": "foreign", "layer": 2, "block": 3, "rank": 1}, (1, "layer 2", 3)),
        ({"when": "stale"}, (0, "layer 1", 0)),
        ({"when": "loaded", "kind": "bit", "layer": 2, "block": 3, "rank": 1}, (1, "layer 2", 3)),
    ],
    ids=["valid-checksum", "stale-weights", "flipped-bit"],
)
def test_verify_locates_wrong_kv_in_the_store(servers, pair, fault, place):
    with servers.planting(**fault):
        assert find_faults(pair.url, "memory") == {("prefill-0", *place, "store")}


def test_audit_instructions_in_a_client_request_are_ignored(pair):
    sampling = {"max_new_tokens": 1, "custom_params": {"kvferry_audit": {"action": "collect", "id": "x", "room": "1"}}}
    body = {"input_ids": draw("client", 40), "bootstrap_room": 1, "sampling_params": sampling}
    assert "kvferry_audit" not in pair.prefill.post("/generate", **body).raise_for_status().text
    batch = body | {"input_ids": [body["input_ids"]], "sampling_params": [sampling]}
    run_audited(pair, lambda: pair.router.post("/generate", **batch), "untested")


def test_continuous_audit_evicts_wrong_kv_from_the_store(servers, pair):
    prompt = draw("stored", 325)
    with servers.planting(when="computed", kind="foreign", layer=2, block=3):
        pair.prefill.generate(prompt, 1).raise_for_status()
    wait_until(lambda: count_stored(pair.url, prompt) >= 20, "the prompt is stored")
    flush(pair.prefill)
    run_audited(pair, lambda: pair.router.generate(prompt, 2), "wrong")
    assert count_stored(pair.url, prompt) <= 3
    flush(pair.prefill)
    run_audited(pair, lambda: pair.router.generate(prompt, 2), "right")


@pytest.mark.healthy_fleet
def test_evicting_a_prefix_also_removes_its_sliding_window_kv_from_memory_and_the_object_store(tmp_path):
    prompt = draw("window", 325)
    num_objects = 1 + 2 + 5  # The batches have 7 and 13 pages of main KV, and 39 blocks of the window.

    def count_blocks():
        [instance] = call(router.url, "ListInstances", instance="prefill")["instances"]
        counts = [pool["counts"] for pool in instance["pools"] if "store" in pool["node"]]
        return sum(each["cached"] for each in counts), sum(each.is_file() for each in objects.rglob("*"))

    with Servers(tmp_path, tiny_gemma3(tmp_path / "model", window=200)) as servers:
        router = servers.start_router("router", *AUDITING)
        objects = tmp_path / "objects"
        tiers = f"--disk-dir={tmp_path / 'disk'}", "--disk-bytes=64MiB", f"--object-url=file://{objects}"
        options = {"router": router, **servers.audit_options}
        prefill = servers.start_instance("prefill", "prefill", has_store=True, disk=tiers, **options)
        decode = servers.start_instance("decode", "decode", **options)
        servers.verify_fleet(prefill, decode)
        pair = SimpleNamespace(prefill=prefill.wait(), decode=decode.wait(), router=router.wait())

        with servers.planting(when="computed", kind="foreign", layer=1, block=18):  # That layer has a window.
            prefill.generate(prompt, 1).raise_for_status()
        flush(prefill)
        wait_until(lambda: count_blocks()[1] >= num_objects, "a window is uploaded")
        run_audited(pair, lambda: router.generate(prompt, 2), "wrong")
        [event] = [each for each in call(router.url, "ListEvents")["events"] if each["kind"] == "audit"]
        assert "No store has the blocks" in event["message"]
        for _ in range(2):  # The first request stores the main KV again, and the second hits it.
            flush(prefill)
            run_audited(pair, lambda: router.generate(prompt, 2), "right")
        assert count_stored(router.url, prompt) >= 20

        flush(prefill)
        before = count_blocks()
        other = draw("other", 325)
        prefill.generate(other, 1).raise_for_status()
        flush(prefill)
        wait_until(
            lambda: count_blocks() == (before[0] + 20 + 39, before[1] + num_objects), "the prompt and its window are stored"
        )
        for tokens, tier in (other, ""), (other[: 7 * 16], ""), (other, "object"):  # The window starts a second batch.
            call(router.url, "EvictPrefix", prefix={"token_ids": tokens}, tier=tier)
        assert count_blocks() == before
        check_passes(router.url, ("memory", "object"), select("memory", "object"))
        assert count_blocks() == before


def test_background_audit_stops_routing_to_a_prefill_decode_pair_that_hands_off_wrong_kv(servers, pair):
    router = servers.start_router(
        "other", "--engine=sglang", f"--prefill={pair.prefill.url}", f"--decode={pair.decode.url}", *AUDITING
    ).wait()
    own = SimpleNamespace(router=router)
    chat = {"model": "tiny", "messages": [{"role": "user", "content": "Hello"}]}
    run_audited(own, lambda: router.post("/v1/chat/completions", **chat, max_tokens=2), "right")
    with servers.planting(when="received", kind="foreign", layer=0, block=1):
        run_audited(own, lambda: router.generate(draw("wrong", 40), 2), "wrong")
    [event] = [each for each in call(router.url, "ListEvents")["events"] if each["kind"] == "audit"]
    assert "rank 0, layer 0, block 1" in event["message"]
    assert "The pair is suspended" in event["message"]


@pytest.mark.healthy_fleet
def test_mla_latent_kv_is_audited_on_each_rank(tmp_path):
    model = tiny_deepseek(tmp_path / "model")
    config = json.loads((model / "config.json").read_text())
    config["rope_parameters"] |= {"rope_type": "yarn", "factor": 1.0, "original_max_position_embeddings": 1024}  # Needed on CPUs.
    (model / "config.json").write_text(json.dumps(config | {"moe_layer_freq": 1}))
    with Servers(tmp_path, model) as servers:
        router = servers.start_router("router", f"--admin-key={ADMIN_KEY}")
        options = {"router": router, **servers.audit_options}
        prefill = servers.start_instance("prefill", "prefill", "--page-size=1", **options)
        decode = servers.start_instance("decode", "decode", "--page-size=1", tp_size=2, **options)
        servers.verify_fleet(prefill, decode)
        for server in (prefill, decode, router):
            server.wait()
        check_passes(router.url, ("hand-off", "speed", "load"))
        with servers.planting(when="received", kind="foreign", layer=1, block=1, rank=1):
            assert find_faults(router.url, "hand-off") == {("decode-0", 1, "layer 1", 1, "hand-off")}


@pytest.mark.parametrize("backend", ["nixl", "mooncake_tcp"])
def test_kv_of_another_transfer_backend_is_audited(tmp_path, model, backend):
    with Servers(tmp_path, model) as servers:
        options = {"backend": backend, "UCX_NET_DEVICES": "lo", **servers.audit_options}
        store = servers.start_sidecar("store", "--pool-bytes=1MiB", "--grow-pool", "--store-bytes=32MiB")
        prefill = servers.start_instance("prefill", "prefill", *build_hicache_arguments(store.socket_dir), **options)
        decode = servers.start_instance("decode", "decode", **options)
        urls = f"--prefill={prefill.wait().url}", f"--decode={decode.wait().url}"
        router = servers.start_router("router", "--engine=sglang", *urls, f"--admin-key={ADMIN_KEY}").wait()
        check_passes(router.url, ("hand-off", "speed", "load"), "--skip=memory")
        assert [row["outcome"] for row in verify(router.url, select("memory"))[1]["memory"]] == ["not tested"]
        with servers.planting(when="received", kind="heads", layer=1, block=1):
            assert find_faults(router.url, "hand-off") == {("decode-0", 0, "layer 1", 1, "hand-off")}
