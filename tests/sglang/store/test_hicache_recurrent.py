"""Qwen3.5's recurrent states hit the store at another tensor-parallel size, and are audited there."""

import random

import numpy as np
import pytest

from tests.fakes.verify import ADMIN_KEY, check_passes, find_faults
from tests.sglang.support.checks import flush
from tests.sglang.support.servers import Servers, build_hicache_arguments
from tests.support.tiny_models import tiny_qwen3_5

pytestmark = pytest.mark.timeout(1200)

# On a CPU, SGLang caches the prefixes of such a model only with one token per page.
FLAGS = "--page-size=1", "--max-mamba-cache-size=32"
ENVIRONMENT = {"SGLANG_MAMBA_CONV_DTYPE": "float32"}
NUM_STORED = 300


def generate(server, tokens, num_tokens=8):
    """Return the output from an empty local cache, its log probabilities, and the number of tokens read from the store."""
    flush(server)
    body = server.generate(tokens, num_tokens, return_logprob=True).json()
    meta = body["meta_info"]
    logprobs = [each[0] for each in meta["output_token_logprobs"]]
    return body["output_ids"], logprobs, (meta.get("cached_tokens_details") or {}).get("storage", 0)


def test_recurrent_states_stored_at_tp1_hit_at_tp2(tmp_path):
    prompt = random.Random(0).choices(range(256), k=NUM_STORED + 3)
    with Servers(tmp_path, tiny_qwen3_5(tmp_path / "qwen3_5")) as servers:
        sidecar = servers.start_sidecar("store", "--pool-bytes=1MiB", "--store-bytes=32MiB")
        flags = *FLAGS, *build_hicache_arguments(sidecar.socket_dir)
        single = servers.start_sglang("single", *flags, **ENVIRONMENT).wait()
        tokens, logprobs, num_hits = generate(single, prompt)
        assert num_hits == 0
        generate(single, prompt[:NUM_STORED], 1)  # A state is stored only where a request ends.
        flush(single)
        single.kill()
        found = generate(servers.start_sglang("wide", *flags, tp_size=2, **ENVIRONMENT).wait(), prompt)
    assert (found[0], found[2]) == (tokens, NUM_STORED)
    np.testing.assert_allclose(found[1], logprobs, atol=1e-3)


@pytest.mark.healthy_fleet
def test_verify_command_accepts_intact_stored_recurrent_states_and_detects_a_flipped_bit(tmp_path):
    with Servers(tmp_path, tiny_qwen3_5(tmp_path / "qwen3_5")) as servers:
        router = servers.start_router("router", f"--admin-key={ADMIN_KEY}")
        flags = *FLAGS, "--chunked-prefill-size=128"
        options = {"router": router, **ENVIRONMENT, **servers.audit_options}
        disk = f"--disk-dir={tmp_path / 'disk'}", "--disk-bytes=64MiB", f"--object-url={tmp_path / 'objects'}"
        prefill = servers.start_instance("prefill", "prefill", *flags, has_store=True, disk=disk, **options)
        decode = servers.start_instance("decode", "decode", *flags, **options)
        servers.verify_fleet(prefill.wait(), decode.wait())
        check_passes(router.wait().url, ("hand-off", "speed", "memory", "disk", "object", "load"))
        with servers.planting(when="loaded", kind="state bit", layer=2, block=0):
            assert find_faults(router.url, "disk") == {("prefill-0", 0, "layer 2", 20, "store")}
