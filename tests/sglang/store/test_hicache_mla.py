"""The ranks of an MLA model keep one copy of each page, and still find what they stored in pools of their own."""

import json

import pytest

from tests.sglang.support.servers import PAGE_SIZE, build_hicache_arguments, wait_until
from tests.support.tiny_models import tiny_deepseek

pytestmark = pytest.mark.timeout(1200)

NUM_PAGES = 18  # the full pages of a prompt


def generate(server, first_token):
    """Return the output of a prompt from an empty local cache, and the number of pages read from the store."""
    wait_until(lambda: server.post("/flush_cache").is_success, "the cache is flushed")
    response = server.generate([first_token, *(7 * index % 200 for index in range(299))]).json()
    return response["output_ids"], (response["meta_info"].get("cached_tokens_details") or {}).get("storage", 0) // PAGE_SIZE


def store(server, first_token):
    """Return the cold output of a new prompt, after it has hit the store with the same output."""
    tokens, num_hits = generate(server, first_token)
    assert num_hits == 0
    assert wait_until(lambda: (found := generate(server, first_token))[1] == NUM_PAGES and found[0], "it is stored") == tokens
    return tokens


def test_mla_ranks_share_one_store_pool_whose_pages_survive_a_restart(servers, tmp_path):
    servers.model = tiny_deepseek(tmp_path / "model")
    disk = tmp_path / "disk"
    config = json.loads((servers.model / "config.json").read_text())
    config["rope_parameters"] |= {"rope_type": "yarn", "factor": 1.0, "original_max_position_embeddings": 1024}  # Needed on CPUs.
    (servers.model / "config.json").write_text(json.dumps(config | {"moe_layer_freq": 1}))
    flags = ["--pool-bytes=1MiB", "--store-bytes=8MiB", f"--disk-dir={disk}", "--disk-bytes=16MiB"]
    sidecar = servers.start_sidecar("old", *flags).wait()
    server = servers.start_sglang("engine", *build_hicache_arguments(sidecar.socket_dir), tp_size=2).wait()
    tokens = store(server, 1)
    wait_until(lambda: sidecar.sum_metric("kvferry_sidecar_disk_blocks{") >= NUM_PAGES, "the pages are on disk")
    server.kill()
    sidecar.kill()

    sidecar = servers.start_sidecar("new", *flags).wait()
    server = servers.start_sglang("engine", *build_hicache_arguments(sidecar.socket_dir), tp_size=2).wait()
    assert generate(server, 1) == (tokens, NUM_PAGES)
    store(server, 2)
    assert [path.name for path in sidecar.socket_dir.glob("store*")] == ["store0"]
