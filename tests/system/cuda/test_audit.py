"""Digests and sketches of GPU caches that a staged hand-off has filled."""

# ruff: noqa: F811 - pytest passes the imported fixtures as arguments

import pytest
import torch

from kvferry.common.protocol.audits import KEY_VARIABLE
from kvferry.common.protocol.copies import compare_copy
from kvferry.common.protocol.sketches import Outcome
from kvferry.workers.device.small_copies import Download
from tests.fakes.audited_engine import AuditedEngine, FullAttentionSpec
from tests.fakes.sketch_errors import measure_max_error
from tests.system.cuda import bench_audit
from tests.system.cuda.conftest import GPU, count
from tests.system.cuda.kernels import busy_gpu, count_waits
from tests.workers.conftest import connect, random_kv, start_sidecar  # noqa: F401 - fixtures

SENT = (2, 3, 4)
RECEIVED = (5, 2, 1)


def sketch(kv, table, **options):
    """Return vLLM's sketch of a prompt whose last block lacks one token. ``kv`` has each layer's keys and values."""
    block_tokens = kv.shape[3]
    caches = [torch.cat((keys, values), -1).transpose(1, 2).contiguous() for keys, values in kv]
    engine = AuditedEngine([(FullAttentionSpec(block_size=block_tokens), caches)])
    with busy_gpu():
        engine.serve(list(range(len(table) * block_tokens - 1)), [table], **options)
    while engine.scheduler.is_busy:
        with busy_gpu():
            engine.step()
        torch.cuda.synchronize()
    with busy_gpu():
        return engine.collect()


@pytest.mark.parametrize("name", bench_audit.MODELS)
def test_no_step_waits_for_the_audit_of_attention_latents_or_states(name, monkeypatch):
    monkeypatch.setenv(KEY_VARIABLE, "key")
    model = [(spec, 1, page) for spec, _, page in bench_audit.MODELS[name]]
    steps, replies, _ = bench_audit.audit(model, 600, count_waits)
    assert count("kernel")
    assert {*steps, *replies} == {0}


def test_planted_read_of_unfinished_results_is_found(monkeypatch):
    monkeypatch.setenv(KEY_VARIABLE, "key")
    kv = torch.from_numpy(random_kv(6, 4, seed=3))
    original = sketch(kv, SENT)
    monkeypatch.setattr(Download, "is_ready", True)
    copy = sketch(kv.to(GPU), SENT, num_loaded=3 * kv.shape[3] - 2)
    assert compare_copy(copy, [original]).outcome is Outcome.WRONG


@pytest.mark.parametrize("is_misplaced", [False, True])
def test_audit_of_gpu_kv_detects_misplaced_blocks_after_a_handoff_through_host_memory(
    connect, in_vllm, is_misplaced, monkeypatch
):
    monkeypatch.setenv(KEY_VARIABLE, "key")
    sent, before = (torch.from_numpy(random_kv(6, 4, seed=seed)) for seed in (1, 2))
    source = sent.to(GPU)
    target = before.to(GPU)
    sender = connect().register(source)
    receiver = connect().register(target)
    incoming = receiver.receive("request", RECEIVED, sender.address)
    outgoing = sender.send("request", 3)
    for layer in range(3):
        outgoing.write((2, 0, 4) if is_misplaced and layer == 1 else SENT, layer)
    incoming.result()
    outgoing.result()
    assert (bool(count("pinned copy")), count("kernel")) == (True, 0)

    copy = sketch(target, RECEIVED, num_loaded=3 * sent.shape[3] - 2)
    original = sketch(sent, SENT)
    assert count("kernel")
    verdict = compare_copy(copy, [original])
    assert (measure_max_error(copy.parts, original.parts) > 0) == is_misplaced
    if is_misplaced:
        assert (verdict.outcome, verdict.first.part.layer, verdict.first.block) == (Outcome.WRONG, "layer 1", 1)
    else:
        assert verdict.outcome is Outcome.RIGHT
