"""Tensors that the client knows only through DLPack, and head-major pages. torch exports them, and is the reference."""

import gc
import weakref
from dataclasses import replace

import numpy as np
import pytest
import torch

from kvferry import errors
from kvferry.workers.client.memory.arrays import as_array
from tests.workers.conftest import SPEC, random_kv


class Foreign:
    """A tensor of an unknown framework."""

    def __init__(self, tensor, device=(1, 0)):
        self.__dlpack__ = tensor.__dlpack__
        self.__dlpack_device__ = lambda: device


class Legacy(Foreign):
    """One that predates versioned capsules."""

    def __init__(self, tensor):
        super().__init__(tensor)
        self.__dlpack__ = lambda: tensor.__dlpack__()  # noqa: PLW0108


def as_bytes(tensor):
    return tensor.contiguous().view(torch.uint8)


@pytest.mark.parametrize("wrap", [Foreign, Legacy])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float8_e4m3fn, torch.float8_e5m2])
def test_store_reads_and_writes_strided_tensors_in_place(connect, wrap, dtype):
    client = connect(replace(SPEC, dtype=dtype))
    kv = torch.from_numpy(random_kv(12)).to(dtype)
    assert client.put(range(8), wrap(kv[:, :, 4:])) == 8
    out = torch.zeros((3, 2, 4, 8, 16), dtype=dtype).transpose(2, 3)
    assert client.get_into(range(8), [(wrap(key), wrap(value)) for key, value in out]) == 8
    assert torch.equal(as_bytes(out), as_bytes(kv[:, :, 4:]))
    assert torch.equal(as_bytes(client.get(range(8))), as_bytes(out))


def test_view_keeps_the_tensor_alive_and_then_frees_it():
    memory = np.arange(6)
    alive = weakref.ref(memory)
    view = as_array(Foreign(memory), "tensor")[1:]
    del memory
    gc.collect()
    assert (alive() is not None, view.tolist()) == (True, [1, 2, 3, 4, 5])
    del view
    assert alive() is None


def test_weights_published_from_one_tensor_framework_load_into_another(connect):
    tied = torch.randn(6, 4).bfloat16()
    state = {"in": tied, "out": tied, "mask": torch.tensor([True, False]), "step": torch.tensor(7), "none": torch.ones(0, 3)}
    handle = connect(None).publish_weights("v1", {name: Foreign(tensor) for name, tensor in state.items()})
    worker = connect(None)
    ours = {name: torch.zeros_like(tensor) for name, tensor in state.items()}
    ours["out"] = torch.zeros(4, 6).bfloat16().T
    worker.fetch_weights(handle, {name: Foreign(tensor) for name, tensor in ours.items()})
    assert all(torch.equal(ours[name], tensor) for name, tensor in state.items())
    with worker.open_weights(handle) as weights:
        assert torch.equal(weights["in"], tied)
        assert weights["in"].data_ptr() == weights["out"].data_ptr()
        assert torch.equal(weights.view("step", "torch"), state["step"])


def test_unusable_tensors_are_refused(connect):
    client = connect()
    cache = torch.zeros(3, 2, 8, 4, 4, 16)
    frozen = random_kv(4)
    frozen.flags.writeable = False
    for call, message in [
        (lambda: client.get_into(range(4), Foreign(frozen)), "(?i)read-?only"),
        (lambda: client.register(Foreign(cache.bfloat16())), "dtype bfloat16, expected float32"),
        (lambda: client.register(Foreign(cache, device=(2, 0))), "GPU streams"),
        (lambda: client.put_blocks(["a"], Foreign(cache, device=(14, 0)), [0]), "device type 14"),
        (lambda: client.publish_weights("v", {"w": Foreign(torch.ones(2).to(torch.float8_e8m0fnu))}), "DLPack type 14"),
    ]:
        with pytest.raises(errors.InvalidRequestError, match=message):
            call()


UNEVEN = replace(SPEC, block_tokens=8)  # so that the token and head axes differ
HEAD_MAJOR = replace(UNEVEN, head_major=True)


def test_head_major_and_token_major_caches_share_a_store(connect, start_sidecar):
    sidecar = start_sidecar()
    cache = random_kv(3, 8)
    by_head = cache.swapaxes(3, 4).copy()
    with connect(HEAD_MAJOR, sidecar) as client:
        client.put_blocks(["a", "b"], by_head, [2, 0])
        out = np.zeros_like(by_head)
        assert client.get_blocks(["b", "a"], out, [0, 2]) == 2
        assert np.array_equal(out[:, :, ::2], by_head[:, :, ::2])
        with pytest.raises(errors.InvalidRequestError, match="heads=8, expected 4"):
            client.put_blocks(["c"], cache, [0])
    out = np.zeros_like(cache)
    assert connect(UNEVEN, sidecar).get_blocks(["a", "b"], out, [2, 0]) == 2
    assert np.array_equal(out[:, :, ::2], cache[:, :, ::2])


@pytest.mark.parametrize("receives_by_head", [False, True])
def test_head_major_ranks_hand_off_to_head_major_and_token_major_caches(connect, receives_by_head):
    kv = random_kv(6, 8)
    sources = []
    outgoing = []
    for rank in range(2):
        pages = torch.from_numpy(kv[..., 2 * rank : 2 * rank + 2, :].swapaxes(3, 4).copy())
        cache = connect(replace(HEAD_MAJOR, tp_rank=rank, tp_size=2), local_rank=0).register(Foreign(pages))
        outgoing.append(cache.send("request", 3))
        outgoing[-1].write([5, 0, 3])
        sources.append(cache.address)
    target = np.zeros((3, 2, 4, 4, 8, 16) if receives_by_head else (3, 2, 4, 8, 4, 16), np.float32)
    connect(HEAD_MAJOR if receives_by_head else UNEVEN).register(target).receive("request", [1, 2, 0], sources).result()
    assert np.array_equal((target.swapaxes(3, 4) if receives_by_head else target)[:, :, [1, 2, 0]], kv[:, :, [5, 0, 3]])
