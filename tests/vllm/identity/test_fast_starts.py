"""Instances that start from a process snapshot, or with a peer's weights, hand off like any other."""

import contextlib
import json
import shutil
from pathlib import Path

import httpx
import pytest

from tests.fakes.cluster import eventually
from tests.fakes.vllm import free_port
from tests.support.tiny_models import tiny_llama
from tests.system.e2e.cluster_process import children, command_line
from tests.vllm.support.fleet import Server, edited_copy, expected_tokens, make_prompts
from tests.vllm.support.installed import PYTHON
from tests.vllm.support.servers import get_pid, managed_config, ready, serving

HAS_FEATURES = any(Path(PYTHON).parent.parent.glob("lib/*/site-packages/vllm/config/model_share.py"))

pytestmark = [
    pytest.mark.timeout(900),
    pytest.mark.skipif(not HAS_FEATURES, reason="needs vLLM 0.36: run make test-vllm"),
]

SNAPSHOT = ("--checkpoint-prepare-on-startup", "--enable-sleep-mode", "--enable-extensible-kv-cache")


@pytest.fixture
def models(tmp_path):
    """Two checkpoints whose files have the same headers."""
    base = tiny_llama(tmp_path / "base", head_dim=32)
    with edited_copy(base, tmp_path / "tuned") as tensors:
        tensors["model.layers.0.self_attn.v_proj.weight"].neg_()
    return base, tmp_path / "tuned"


@pytest.fixture
async def start(tmp_path):
    async with contextlib.AsyncExitStack() as stack:

        async def start_instance(name, model, *flags):
            log = tmp_path / f"{name}.log"
            server = serving(model, log, managed_config("kv_both"), *flags, module="tests.vllm.support.launchers.fast_starts")
            url = await stack.enter_async_context(server)
            await ready([url])
            http = httpx.AsyncClient(base_url=url, timeout=300, trust_env=False, limits=httpx.Limits(max_keepalive_connections=0))
            return Server(await stack.enter_async_context(http), log)

        yield start_instance


def share_model(**config):
    return f"--model-share-config={json.dumps({'token': 'a token for the tests', **config})}"


def has_sidecar(pid):
    return "daemon" in command_line(pid) or any(map(has_sidecar, children(pid)))


async def check_handoff(prefill, decode, checkpoint, *, received):
    [prompt] = make_prompts(prefill.log.name + decode.log.name, 1, 70)
    async with decode.counts(received=received):
        tokens = await decode.generate([prompt], kv_transfer_params=await prefill.prefill(prompt))
    assert tokens == expected_tokens(checkpoint, [prompt])


async def test_copied_weights_have_the_identity_of_their_source_and_not_of_the_local_files(start, models):
    base, tuned = models
    port = free_port()
    source = await start("source", tuned, share_model(port=port))
    copy = await start("copy", base, share_model(peers=f"127.0.0.1:{port}", export=False, fallback=False))
    await check_handoff(source, copy, tuned, received=1)
    refused = await start("refused", base, share_model(peers=f"127.0.0.1:{port}", export=False, token="another"))  # noqa: S106
    assert "weights identified by checkpoint" in refused.log.read_text()  # It has fallen back to its files.
    await check_handoff(refused, copy, tuned, received=0)


@pytest.mark.vllm_ci
async def test_vllm_restored_from_a_process_snapshot_starts_its_sidecar_and_hands_off(start, models, tmp_path):
    """No process is dumped, which needs CRIU."""
    base, tuned = models
    files = shutil.copytree(base, tmp_path / "files")
    restored = await start("restored", files, *SNAPSHOT)
    other = await start("other", base)

    async def is_prepared():
        return (await restored.http.get("/checkpoint/status")).is_success

    await eventually(is_prepared, "the instance can be captured", 60)
    pid = get_pid(str(restored.http.base_url).rstrip("/"))
    assert not has_sidecar(pid)
    (tuned / "model.safetensors").replace(files / "model.safetensors")  # The snapshot keeps the weights that it has loaded.
    await restored.post("/checkpoint/restore")
    assert has_sidecar(pid)
    await check_handoff(restored, other, base, received=1)
    await check_handoff(other, restored, base, received=1)
