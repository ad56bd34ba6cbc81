"""``kvferry.Client`` with tensors on a GPU that the calling thread has not selected."""

# ruff: noqa: F811 - pytest passes the imported fixtures as arguments

import pytest
import torch

from kvferry.errors import CancelledByCallerError
from kvferry.workers.client.memory.arrays import move_tensor
from kvferry.workers.device import bounce
from tests.system.cuda.conftest import GPU, count, on_new_thread
from tests.workers.conftest import connect, random_kv, start_sidecar  # noqa: F401 - fixtures


@pytest.mark.parametrize("has_own_events", [False, True])
def test_kv_is_handed_off_between_gpu_caches(connect, in_vllm, has_own_events):
    sent, before = (torch.from_numpy(random_kv(6, 4, seed=seed)) for seed in (1, 2))
    # one storage, and one per K and V
    source = sent.to(GPU)
    target = [[each.to(GPU) for each in layer] for layer in before]

    def record():
        return torch.accelerator.current_stream().record_event() if has_own_events else None

    sender = on_new_thread(connect().register, source)
    receiver = on_new_thread(connect().register, target)
    incoming = receiver.receive("request", [5, 0, 1], sender.address, after=record())
    outgoing = sender.send("request", 3)
    for layer in range(3):
        outgoing.write([2, 3, 4], layer, after=record())
    assert sum(report.bytes for report in incoming.result()) == sent[:, :, :3].nbytes
    outgoing.result()
    before[:, :, [5, 0, 1]] = sent[:, :, [2, 3, 4]]
    assert torch.equal(torch.stack([torch.stack([each.cpu() for each in layer]) for layer in target]), before)
    assert count("pinned copy")
    assert count("pageable copy") == count("kernel") == 0


def test_aborted_handoff_frees_the_callers_cuda_event(connect):
    outgoing = connect().register(torch.from_numpy(random_kv(2, 4)).to(GPU)).send("request", 1)
    outgoing.write([0], after=torch.accelerator.current_stream().record_event())
    outgoing.abort()
    with pytest.raises(CancelledByCallerError):
        outgoing.result()


@pytest.fixture(params=[16 << 20, 600], ids=["whole", "in pieces"])
def _buffer_size(request, monkeypatch):
    monkeypatch.setattr(bounce, "BUFFER_BYTES", request.param)


@pytest.mark.usefixtures("_buffer_size")
def test_weights_move_between_gpu_tensors(connect):
    shapes = {"matrix": (64, 32), "long rows": (2, 700), "scalar": (), "empty": (0, 4)}
    published = {name: torch.rand(shape).bfloat16() for name, shape in shapes.items()}
    sources = {name: tensor.to(GPU) for name, tensor in published.items()}
    state = {name: torch.empty_like(tensor) for name, tensor in sources.items()}
    sources["matrix"] = sources["matrix"].T.contiguous().T
    state["long rows"] = state["long rows"].T.contiguous().T
    num_pageable = count("blocking copy")
    handle = on_new_thread(connect(None).publish_weights, "v1", sources)
    on_new_thread(connect(None).fetch_weights, handle, state)
    assert count("blocking copy") == num_pageable
    assert all(torch.equal(state[name].cpu(), tensor) for name, tensor in published.items())
    assert not count("spinning event")


@pytest.mark.usefixtures("_buffer_size")
def test_tensor_is_moved_to_the_gpu_and_back_without_pageable_copies():
    tensor = torch.rand(40, 30).bfloat16().T
    assert torch.equal(move_tensor(move_tensor(tensor, str(GPU)), "cpu"), tensor)
    assert not count("blocking copy")


@pytest.mark.usefixtures("_buffer_size")
def test_store_returns_the_bytes_of_gpu_tensors(connect):
    client = connect()
    expected = torch.from_numpy(random_kv(8))
    stored = expected.to(GPU)
    loaded = torch.zeros_like(stored)
    num_pageable = count("blocking copy")
    assert on_new_thread(client.put, range(8), stored) == 8
    assert on_new_thread(client.get_into, range(8), loaded) == 8
    assert count("blocking copy") == num_pageable
    assert torch.equal(loaded.cpu(), expected)
