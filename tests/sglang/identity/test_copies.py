"""SGLang identifies the weights that ``--load-format remote_instance`` copies from a running instance, the seed."""

import json
from itertools import islice
from urllib.parse import urlsplit

import pytest
import torch
from transformers import AutoModelForCausalLM

from tests.sglang.support.checks import PROMPTS, Pair, flush, read_tokens
from tests.sglang.support.servers import Servers, build_hicache_arguments, ports, wait_until
from tests.support.tiny_models import tiny_llama
from tests.vllm.support.models import tiny_moe

pytestmark = pytest.mark.extended


@pytest.fixture
def own_servers(tmp_path, model):
    with Servers(tmp_path, model) as servers:
        yield servers


@pytest.fixture
def trained(tmp_path):
    return tiny_llama(tmp_path / "trained", seed=1)


def build_copy_flags(seed, tp_size=1):
    settings = {
        "seed-instance-ip": "127.0.0.1",
        "seed-instance-service-port": urlsplit(seed.wait().url).port,
        "send-weights-group-ports": json.dumps(list(islice(ports, tp_size))),
    }
    flags = [f"--remote-instance-weight-loader-{flag}={value}" for flag, value in settings.items()]
    return ["--load-format=remote_instance", *flags]


def start_copy(servers, name, seed, *arguments, tp_size=1, **options):
    flags = build_copy_flags(seed, tp_size)
    return servers.start_instance(name, "decode", *flags, *arguments, tp_size=tp_size, **options).wait()


def count_stored_tokens(server, expected):
    flush(server)
    response = server.generate(PROMPTS[0][:300])
    assert read_tokens(response) == expected
    return (response.json()["meta_info"].get("cached_tokens_details") or {}).get("storage", 0)


def check_handoff(prefill, decode, checkpoint):
    tokens = read_tokens(Pair(prefill, decode).generate(PROMPTS[4]))
    reference = AutoModelForCausalLM.from_pretrained(checkpoint)
    assert tokens == reference(torch.tensor([PROMPTS[4] + tokens])).logits[0, -9:-1].argmax(-1).tolist()


def is_identified(instance):
    return "kvferry_unidentified_weights" not in instance.get("/model_info").json()


def test_copy_has_the_identity_of_the_seeds_current_weights_and_not_that_of_its_own_files(own_servers, model, trained):
    seed = own_servers.start_instance("seed", "prefill")
    other = own_servers.start_instance("other", "prefill", f"--model-path={trained}")
    early = start_copy(own_servers, "early", seed, f"--model-path={trained}")
    check_handoff(seed, early, model)
    assert "revision" in Pair(other.wait(), early).generate(PROMPTS[4]).text

    seed.post("/update_weights_from_disk", model_path=str(trained), weight_version="step-1").raise_for_status()
    late = start_copy(own_servers, "late", seed)
    assert not is_identified(late)
    late.post("/update_weight_version", new_version="step-1").raise_for_status()
    check_handoff(seed, late, trained)


def test_copy_is_identified_only_if_all_of_its_ranks_have_the_seeds_weights(own_servers, model):
    seed = own_servers.start_instance("seed", "prefill", tp_size=2)
    equal = start_copy(own_servers, "equal", seed, tp_size=2)
    check_handoff(seed, equal, model)
    equal.kill()

    differing = start_copy(own_servers, "differing", seed, tp_size=2, KVFERRY_TEST_BAD_COPY="1")
    assert not is_identified(differing)
    assert "The copied weights differ" in differing.log.read_text()
    assert "KVTransferError" in Pair(seed, differing).generate(PROMPTS[4]).text


def test_copy_hits_what_an_instance_that_loaded_the_files_has_stored(own_servers, tmp_path):
    own_servers.model = tiny_moe(tmp_path / "moe")
    sidecar = own_servers.start_sidecar("store", "--pool-bytes=1MiB", "--store-bytes=32MiB")
    store_flags = build_hicache_arguments(sidecar.socket_dir)
    writer = own_servers.start_sglang("writer", *store_flags)
    seed = own_servers.start_instance("seed", "both")
    expected = read_tokens(writer.wait().generate(PROMPTS[0][:300]))
    wait_until(lambda: count_stored_tokens(writer, expected) == 288, "the prefix is stored")
    writer.kill()

    copy = own_servers.start_sglang("copy", *store_flags, *build_copy_flags(seed)).wait()
    assert count_stored_tokens(copy, expected) == 288
