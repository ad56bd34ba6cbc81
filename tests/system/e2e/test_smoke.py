"""The quick suite's proof that a request is split across real processes."""

from pathlib import Path

import pytest

from tests.support.tiny_models import tiny_llama
from tests.system.e2e.cluster_process import started
from tests.system.e2e.undivided import undivided

pytestmark = pytest.mark.e2e

PROMPT = list(range(20, 121))
REQUEST = {"prompt": PROMPT, "max_tokens": 12, "temperature": 0, "return_token_ids": True}


def test_disaggregated_request_transfers_kv_and_gives_the_same_tokens_as_hf_transformers(shared_cluster):
    (expected,) = undivided(shared_cluster.run_dir.parent / "model", [(PROMPT, 12)])
    # A response omits the transfer report if that arrives after the last token, so send several.
    responses = [shared_cluster.complete(**REQUEST, kv_namespace=f"smoke-{n}").raise_for_status().json() for n in range(5)]
    assert [response["choices"][0]["token_ids"] for response in responses] == [expected] * 5
    bytes_per_token = 3 * 2 * 2 * 16 * 4  # layers, K and V, heads, head size, float32
    assert max(response["kvferry"]["kv_bytes"] or 0 for response in responses) >= len(PROMPT) * bytes_per_token


def test_mock_engine_serves_without_torch(tmp_path):
    with started(tiny_llama(tmp_path / "model"), tmp_path / "run", "--pool-bytes=16MiB", mock=True) as cluster:
        first, repeated, other = (
            cluster.complete(**{**REQUEST, "prompt": prompt}).raise_for_status().json()
            for prompt in (PROMPT, PROMPT, PROMPT[::-1])
        )
        assert first["choices"] == repeated["choices"] != other["choices"]
        assert repeated["usage"]["prompt_tokens_details"]["cached_tokens"] == 96
        assert "libtorch" not in Path(f"/proc/{cluster.pid('decode-0-worker')}/maps").read_text()
        cluster.wait_quiet()
