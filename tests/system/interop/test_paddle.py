"""Real Paddle tensors in the store, in hand-offs and as weights."""

import subprocess
import sys
import warnings
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch

from kvferry import errors
from tests.workers.conftest import SPEC, random_kv

with warnings.catch_warnings(action="ignore"):
    import paddle


def to_paddle(array, dtype):
    return paddle.to_tensor(array).astype(dtype)


def assert_equal(ours, theirs):
    assert ours.dtype == theirs.dtype
    assert np.array_equal(ours.astype("float32").numpy(), theirs.astype("float32").numpy())


@pytest.mark.parametrize("dtype", [paddle.float32, paddle.float16, paddle.bfloat16, paddle.float8_e4m3fn, paddle.uint8], ids=str)
def test_paddle_tensors_round_trip_through_the_store(connect, dtype):
    client = connect(replace(SPEC, dtype=dtype))
    kv = to_paddle(abs(random_kv(8)) * 20, dtype)
    assert client.get(range(8)).shape == [3, 2, 0, 4, 16]
    assert client.put(paddle.arange(8), kv) == 8
    assert_equal(client.get(range(8)), kv)
    out = to_paddle(np.zeros(kv.shape, np.float32), dtype)
    assert client.get_into(range(8), out) == 8
    assert_equal(out, kv)


def test_head_major_blocks_are_read_by_a_torch_client(connect, start_sidecar):
    sidecar = start_sidecar()
    spec = replace(SPEC, dtype="bfloat16", block_tokens=8)
    expected = torch.from_numpy(random_kv(2, 8)).bfloat16()
    by_head = expected.float().numpy().swapaxes(3, 4)
    with connect(replace(spec, head_major=True), sidecar) as client:
        client.put_blocks(["a", "b"], [[to_paddle(pages.copy(), "bfloat16") for pages in layer] for layer in by_head])
    out = torch.zeros_like(expected)
    assert connect(spec, sidecar).get_blocks(["a", "b"], out) == 2
    assert torch.equal(out, expected)


def test_get_into_writes_kv_in_place_into_a_strided_paddle_view(connect):
    client = connect()
    kv = random_kv(8)
    memory = paddle.zeros([3, 2, 4, 10, 16])
    client.put(range(8), kv)
    client.get_into(range(8), memory.transpose([0, 1, 3, 2, 4])[:, :, 2:])
    assert np.array_equal(memory.numpy().swapaxes(2, 3)[:, :, 2:], kv)


def test_paddle_tensor_round_trips_as_a_stored_value(connect):
    client = connect(None)
    tensor = paddle.randn([3, 5]).astype("bfloat16")
    out = paddle.zeros([3, 5], "bfloat16")
    client.put_value("key", tensor)
    assert client.get_value_into("key", out) == 30
    assert_equal(out, tensor)


def build_model(seed):
    paddle.seed(seed)
    model = paddle.nn.Sequential(paddle.nn.Linear(8, 16), paddle.nn.Linear(16, 4))
    model[1].to(dtype="bfloat16")
    return model


def test_weights_update_a_model_in_place(connect):
    trained = build_model(0)
    served = build_model(1)
    worker = connect(None)
    handle = connect(None).publish_weights("v1", trained.state_dict())
    worker.fetch_weights(handle, served.state_dict())
    with worker.open_weights(handle) as weights:
        for (name, ours), theirs in zip(served.named_parameters(), trained.parameters(), strict=True):
            assert_equal(ours, theirs)
            assert_equal(weights.view(name, "paddle"), theirs)
            assert np.array_equal(weights.view(name, "torch").float().numpy(), theirs.astype("float32").numpy())


def test_lazily_initialized_paddle_parameter_is_refused(connect):
    with paddle.LazyGuard():
        model = paddle.nn.Linear(2, 2)
    with pytest.raises(errors.InvalidRequestError, match="weight"):
        connect(None).publish_weights("v1", model.state_dict())


def test_example_hands_a_cache_to_another_process():
    example = Path(__file__).parents[3] / "examples/paddle_handoff.py"
    result = subprocess.run([sys.executable, example], capture_output=True, text=True, check=False)
    assert result.stdout == f"received {3 * 4 * 2 * 2 * 64 * 128 * 2} bytes\n", result.stderr
