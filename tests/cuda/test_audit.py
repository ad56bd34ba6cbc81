"""Sketches of GPU caches that a staged hand-off has filled."""

# ruff: noqa: F811 - pytest passes the imported fixtures as arguments

import ctypes
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map

from kvferry.common.protocol.sketches import Outcome, judge
from kvferry.workers.vllm.audit import rank
from kvferry.workers.vllm.audit.messages import SketchTask
from tests.client.conftest import connect, random_kv, start_sidecar  # noqa: F401 - fixtures
from tests.cuda.conftest import GPU, count

SENT, RECEIVED = (2, 3, 4), (5, 0, 1)


def view_on_host(value):
    """The stand-in's device memory is host memory."""
    if isinstance(value, torch.device):
        return torch.device("cpu")
    if not isinstance(value, torch.Tensor) or not value.is_cuda:
        return value
    storage = value.untyped_storage()
    memory = torch.frombuffer((ctypes.c_char * storage.nbytes()).from_address(storage.data_ptr()), dtype=value.dtype)
    return memory.as_strided(value.shape, value.stride(), value.storage_offset())


class KernelsOnHost(TorchDispatchMode):
    """Launches each operator through CUDA, which checks its devices, and then computes its result on the CPU."""

    def __torch_dispatch__(self, operator, _, args=(), kwargs=None):
        result = operator(*args, **kwargs or {})
        if not operator.is_view:
            computed = operator(*tree_map(view_on_host, args), **tree_map(view_on_host, kwargs or {}))
            for output, values in zip(tree_leaves(result), tree_leaves(computed), strict=True):
                if isinstance(output, torch.Tensor):
                    view_on_host(output).copy_(values)
        return result


def sketch(kv, table):
    """Return vLLM's sketch of a prompt whose last block lacks one token. ``kv`` has each layer's keys and values."""
    block_tokens = kv.shape[3]
    spec = SimpleNamespace(state_content_bytes=None, num_head_slots=None, kv_quant_mode=SimpleNamespace(name="NONE"))
    layer = mock.Mock(**{"get_attn_backend().get_name.return_value": "FLASH_ATTN"})
    engine = mock.MagicMock(speculative_config=None)
    engine.compilation_config.static_forward_context.__getitem__.return_value = layer
    sketcher = rank.RankSketcher(engine, None, {}, SimpleNamespace(rank=0), None)
    task = SketchTask("id", 1, len(table) * block_tokens - 1, 0, (table,))
    blocks, parts = SimpleNamespace(block_tokens=block_tokens, window=0, chunk=0), []
    with KernelsOnHost():
        for number, (keys, values) in enumerate(kv):
            name, cache = f"layer {number}", torch.cat((keys, values), -1).transpose(1, 2).contiguous()
            parts += sketcher._sketch_pages(task, name, SimpleNamespace(specs={name: spec}), blocks, cache[:, None], table)
    return parts


@pytest.mark.parametrize("is_misplaced", [False, True])
def test_staged_handoff_is_audited_on_the_device(connect, in_vllm, is_misplaced):
    sent, before = (torch.from_numpy(random_kv(6, 4, seed=seed)) for seed in (1, 2))
    source, target = sent.to(GPU), before.to(GPU)
    sender, receiver = connect().register(source), connect().register(target)
    incoming, outgoing = receiver.receive("request", RECEIVED, sender.address), sender.send("request", 3)
    for layer in range(3):
        outgoing.write((2, 0, 4) if is_misplaced and layer == 1 else SENT, layer)
    incoming.result()
    outgoing.result()
    assert (bool(count("pinned copy")), count("kernel")) == (True, 0)

    verdict = judge(sketch(target, RECEIVED), [sketch(sent, SENT)], 0, 100)
    assert count("kernel")
    if is_misplaced:
        assert (verdict.outcome, verdict.first.part.layer, verdict.first.block) == (Outcome.WRONG, "layer 1", 1)
    else:
        assert (verdict.outcome, verdict.max_error) == (Outcome.RIGHT, 0)
