"""SGLang instances share prefixes through the store. A failed read is recomputed, so every test asserts the storage hits."""

import random
import subprocess
import sys
import time
from functools import partial

import pytest
import torch
from transformers import AutoModelForCausalLM

from tests.sglang.support.servers import build_hicache_arguments, http, ports, wait_until
from tests.support.tiny_models import VOCAB_SIZE, copy_with_one_changed_byte, tiny_llama

pytestmark = pytest.mark.timeout(1200)

ADMIN_KEY = "test"  # SGLang disables weight updates without one.
NUM_STORED = 288  # the full pages of a 300-token prompt


@pytest.fixture(scope="module")
def instances(servers):
    directory = servers.start_router("directory").directory
    started = []
    for name in "ab":
        sidecar = servers.start_sidecar(name, f"--directory={directory}", "--pool-bytes=1MiB", "--store-bytes=32MiB")
        server = servers.start_sglang(name, *build_hicache_arguments(sidecar.socket_dir), f"--admin-api-key={ADMIN_KEY}")
        server.sidecar = sidecar
        started.append(server)
    return [server.wait() for server in started]


def post_as_admin(server, path, **body):
    return http.post(server.url + path, json=body, headers={"Authorization": f"Bearer {ADMIN_KEY}"})


def count_hits(server, checkpoint, seed):
    """Generate from an empty local cache, compare with transformers, and return the number of tokens read from the store."""
    wait_until(lambda: post_as_admin(server, "/flush_cache").is_success, "the cache is flushed")
    prompt = random.Random(seed).choices(range(VOCAB_SIZE), k=300)
    response = server.generate(prompt).json()
    logits = AutoModelForCausalLM.from_pretrained(checkpoint)(torch.tensor([prompt + response["output_ids"]])).logits
    assert response["output_ids"] == logits[0, -9:-1].argmax(-1).tolist()
    return (response["meta_info"].get("cached_tokens_details") or {}).get("storage", 0)


def assert_shared(writer, reader, checkpoint, name):
    """Each attempt has a new prompt, so that the reader cannot hit what it stored itself."""
    for seconds in 1.5, 3, 6, 12:  # until the directory lists the writer's blocks
        assert count_hits(writer, checkpoint, f"{name} {seconds}") == 0
        time.sleep(seconds)
        if count_hits(reader, checkpoint, f"{name} {seconds}") == NUM_STORED:
            return
    pytest.fail("the reader never hit the writer's prefix")


def update_weights(server, checkpoint, **fields):
    wait_until(lambda: post_as_admin(server, "/flush_cache").is_success, "the server is idle")
    post_as_admin(server, "/update_weights_from_disk", model_path=str(checkpoint), **fields).raise_for_status()


def test_second_instance_hits_the_store(instances, model):
    assert_shared(*instances, model, "second")


def test_restarted_instance_hits_the_store(instances, model):
    server = instances[0]
    assert count_hits(server, model, "restart") == 0
    wait_until(lambda: count_hits(server, model, "restart") == NUM_STORED, "the prefix is stored")
    server.kill()
    assert count_hits(server.start().wait(), model, "restart") == NUM_STORED


@pytest.mark.extended
def test_checkpoint_that_differs_in_one_byte_misses_the_store(servers, model, tmp_path):
    edited = copy_with_one_changed_byte(model, tmp_path / "edited")
    sidecar = servers.start_sidecar("one-byte", "--pool-bytes=1MiB", "--store-bytes=32MiB")
    flags = (*build_hicache_arguments(sidecar.socket_dir), f"--admin-api-key={ADMIN_KEY}")
    first = servers.start_sglang("original", *flags).wait()
    wait_until(lambda: count_hits(first, model, "one byte") == NUM_STORED, "the prefix is stored")
    first.kill()
    second = servers.start_sglang("edited", *flags, f"--model-path={edited}").wait()
    assert count_hits(second, edited, "one byte") == 0
    wait_until(lambda: count_hits(second, edited, "one byte") == NUM_STORED, "the edited checkpoint uses the store")
    second.kill()


def test_requests_survive_a_sidecar_restart(instances, model):
    server = instances[1]
    server.sidecar.kill()
    assert count_hits(server, model, "sidecar") == 0
    server.sidecar.start().wait()
    wait_until(lambda: count_hits(server, model, "sidecar") == NUM_STORED, "the store is used again")


def test_updated_weights_never_hit_older_kv(instances, model, tmp_path):
    server = instances[0]
    updated = tiny_llama(tmp_path / "updated", seed=1)
    wait_until(lambda: count_hits(server, model, "update") == NUM_STORED, "the prefix is stored")
    update_weights(server, updated)
    assert [count_hits(server, updated, "update") for _ in range(2)] == [0, 0]
    assert "the weights are unidentified" in server.log.read_text()
    update_weights(server, updated, weight_version="step-1")
    assert count_hits(server, updated, "update") == 0
    wait_until(lambda: count_hits(server, updated, "update") == NUM_STORED, "the named weights use the store")
    update_weights(server, model, weight_version="default")
    other = tiny_llama(tmp_path / "other", seed=2)
    update_weights(server, other, weight_version="step-1")
    assert count_hits(server, other, "update") == 0
    update_weights(server, model, weight_version="default")
    assert count_hits(server, model, "update") == NUM_STORED


@pytest.mark.extended
def test_hit_in_the_own_cache_does_not_store_erased_pages_again(servers, model):
    address = f"127.0.0.1:{next(ports)}"
    sidecar = servers.start_sidecar("erased", f"--listen={address}", "--pool-bytes=1MiB", "--store-bytes=32MiB")
    server = servers.start_sglang("erased", *build_hicache_arguments(sidecar.socket_dir), f"--admin-api-key={ADMIN_KEY}").wait()
    wait_until(lambda: count_hits(server, model, "erase") == NUM_STORED, "the prefix is stored")
    command = sys.executable, "-m", "kvferry.cli", "blocks", "erase", f"--daemon={address}", "--everything", "--yes"
    subprocess.run(command, check=True)
    prompt = random.Random("erase").choices(range(VOCAB_SIZE), k=300)
    for _ in range(3):
        assert server.generate(prompt).json()["meta_info"]["cached_tokens"] >= NUM_STORED
    wait_until(lambda: count_hits(server, model, "later") == NUM_STORED, "a later write has finished")
    assert count_hits(server, model, "erase") == 0
    server.kill()


@pytest.mark.extended
def test_backend_that_is_attached_later_waits_for_a_new_weight_version(servers, model):
    sidecar = servers.start_sidecar("late", "--pool-bytes=1MiB", "--store-bytes=32MiB")
    *flags, _, config = build_hicache_arguments(sidecar.socket_dir)
    server = servers.start_sglang("late", *flags, f"--admin-api-key={ADMIN_KEY}").wait()
    body = {"hicache_storage_backend": "dynamic", "hicache_storage_backend_extra_config_json": config.partition("=")[2]}
    headers = {"Authorization": f"Bearer {ADMIN_KEY}"}
    attach = partial(http.put, f"{server.url}/hicache/storage-backend", json=body, headers=headers)
    wait_until(lambda: attach().is_success, "the backend is attached")
    assert [count_hits(server, model, "late") for _ in range(3)] == [0, 0, 0]
    assert "the weights are unidentified" in server.log.read_text()
    post_as_admin(server, "/update_weight_version", new_version="named").raise_for_status()
    wait_until(lambda: count_hits(server, model, "late") == NUM_STORED, "the named weights use the store")
    server.kill()
