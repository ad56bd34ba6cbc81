import asyncio
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import numpy as np
import pytest
import torch

import kvferry
from kvferry import errors
from kvferry.workers.client.memory import arrays
from kvferry.workers.client.memory.tensors import KVTensors
from kvferry.workers.client.spec import KeySpace
from kvferry.workers.client.store import blocks as store
from tests.support.redis_server import RedisServer
from tests.workers.conftest import SPEC, random_kv, wait_until

TOKENS = list(range(18))
KV = random_kv(18)


def test_get_returns_the_longest_stored_prefix(connect):
    client = connect()
    assert client.get(TOKENS).shape == (3, 2, 0, 4, 16)
    assert client.put(TOKENS[:3], KV[:, :, :3]) == client.lookup([]) == 0
    assert client.put(TOKENS[:5], KV[:, :, :5]) == 4
    assert client.put(np.array(TOKENS), KV) == client.lookup(torch.tensor(TOKENS)) == 16
    assert np.array_equal(client.get(range(18)), KV[:, :, :16])
    out = np.zeros_like(KV)
    assert client.get_into([*TOKENS[:9], *[7] * 9], out) == 8
    assert np.array_equal(out[:, :, :8], KV[:, :, :8])
    assert not out[:, :, 8:].any()


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float8_e4m3fn])
def test_strided_torch_layers_round_trip(connect, dtype):
    client = connect(replace(SPEC, dtype=dtype))
    kv = torch.from_numpy(KV).to(dtype)
    assert client.get(TOKENS).dtype == dtype
    client.put(TOKENS, [[each.transpose(0, 1).contiguous().transpose(0, 1).requires_grad_() for each in layer] for layer in kv])
    assert torch.equal(client.get(TOKENS).float(), kv[:, :, :16].float())


def test_copy_rows_matches_numpy_for_any_strides(run_seed, monkeypatch):
    monkeypatch.setattr(arrays, "_MIN_RUN_BYTES", 1)
    rng = np.random.default_rng(run_seed)

    def make(shape):
        order = rng.permutation(4) if rng.random() < 0.5 else np.arange(4)
        steps = rng.choice([1, 1, 1, 1, 1, 2, 2, -1], 4)
        memory = rng.integers(0, 9999, (shape * abs(steps))[order], np.int16)
        return memory, lambda memory: memory.transpose(np.argsort(order))[tuple(slice(None, None, step) for step in steps)]

    for _ in range(200):
        shape = np.array([5, *rng.integers(1, 4, 3)])
        (dst, view_dst) = make(shape)
        (src, view_src) = make(shape)
        expected = dst.copy()
        dst_rows = rng.permutation(5)[:3]
        src_rows = rng.integers(0, 5, 3)
        view_dst(expected)[dst_rows] = view_src(src)[src_rows]
        arrays.copy_rows(view_dst(dst), dst_rows, view_src(src), src_rows)
        assert np.array_equal(dst, expected)


def test_device_copy_code_gives_correct_results_on_cpu_tensors():
    host = np.arange(24).reshape(4, 6)
    tensor = torch.zeros(4, 6, dtype=torch.int64)
    arrays.copy_rows(tensor, np.array([3, 0]), host, np.array([1, 2]))
    arrays.copy_rows(host, np.array([0, 3]), tensor, np.array([0, 3]))
    assert host[:, 0].tolist() == [12, 6, 12, 6]


def test_blocks_stored_under_explicit_keys_can_be_read_in_any_order(connect):
    client = connect()
    cache = random_kv(6, 4)
    assert client.put_blocks(["a", "b", b"c"], cache, [5, 0, 3]) == 3
    out = np.zeros_like(cache)
    assert client.lookup_blocks(["b", "c", "x"]) == client.get_blocks(["c", "a", "x", "b"], out, [1, 0, 2, 3]) == 2
    assert np.array_equal(out[:, :, :2], cache[:, :, [5, 3]])
    assert not out[:, :, 2:].any()


def test_concurrent_callers_get_their_own_blocks_under_eviction(connect, start_sidecar):
    sidecar = start_sidecar(store_bytes=12 * SPEC.layout.block_bytes)
    cache = random_kv(20, 4)
    client = connect(sidecar=sidecar)

    def work(seed):
        blocks = np.random.default_rng(seed).permutation(20)[:5]
        out = np.zeros_like(cache)
        client.put_blocks([*map(str, blocks)], cache, blocks)
        found = blocks[::-1][: client.get_blocks([*map(str, blocks[::-1])], out, blocks[::-1])]
        assert np.array_equal(out[:, :, found], cache[:, :, found])
        return len(found)

    with ThreadPoolExecutor(4) as threads:
        assert sum(threads.map(work, range(60)))
    wait_until(lambda: sidecar.status("store0").pool.free == 12)


def test_bad_input_is_refused_with_its_cause_and_stores_nothing(connect):
    client = connect()
    cache = random_kv(2, 4)
    for field, method, *arguments in [
        ("dtype", client.put, TOKENS, KV.astype(np.float16)),
        ("dtype", client.put, TOKENS, KV.astype(">f4")),
        ("layers", client.put, TOKENS, KV[:2]),
        ("heads", client.put, TOKENS, [KV[0], KV[1], (KV[2, 0], KV[2, 1, :, :2])]),
        ("head_dim", client.put, TOKENS, KV[..., :8]),
        ("shape", client.put, TOKENS, KV[0]),
        ("tokens", client.put, TOKENS[:16], KV),
        ("tokens", client.put, [*TOKENS[:17], -1], KV),
        ("tokens", client.lookup, [TOKENS]),
        ("kv", client.put, TOKENS, None),
        ("out", client.get_into, TOKENS, np.broadcast_to(KV, KV.shape)),
        ("keys", client.put_blocks, ["a", "a"], cache),
        ("keys", client.put_blocks, "ab", cache),
        ("keys", client.put_blocks, ["a"], cache),
        ("blocks", client.put_blocks, ["a", "b"], cache, [0, 2]),
        ("blocks", client.get_blocks, ["a", "b"], cache, [0, 0]),
        ("address", kvferry.Client, SPEC, "127.0.0.1:1"),
        ("dtype", lambda: replace(SPEC, dtype="int64")),
        ("tp_size", lambda: replace(SPEC, tp_size=3)),
        ("timeout", lambda: client.get(TOKENS, timeout=float("nan"))),
    ]:
        with pytest.raises(errors.InvalidRequestError) as caught:
            method(*arguments)
        assert caught.value.field == field
    with pytest.raises(errors.ContextLengthError, match="store-bytes"):
        client.put(range(1000), random_kv(1000))
    assert client.lookup(TOKENS) == client.lookup_blocks(["a"]) == 0
    client.close()
    with pytest.raises(errors.InvalidRequestError, match="closed"):
        client.get(TOKENS)


def test_client_with_another_model_or_block_size_is_refused_and_stored_blocks_survive(connect, start_sidecar):
    sidecar = start_sidecar()
    with connect(SPEC, sidecar) as client:
        client.put(TOKENS, KV)
    with pytest.raises(errors.FingerprintMismatchError, match="model: model-b here, model-a there"):
        connect(replace(SPEC, model="model-b"), sidecar).get(TOKENS)
    with pytest.raises(errors.LayoutMismatchError, match="block_tokens: 8 here, 4 there"):
        connect(replace(SPEC, block_tokens=8), sidecar).get(TOKENS)
    with connect(SPEC, sidecar) as client:
        assert client.lookup(TOKENS) == 16
    assert connect(replace(SPEC, model="model-b"), sidecar, replace=True).lookup(TOKENS) == 0


def test_keys_are_stable_and_cover_namespace_version_model_and_shard():
    changes = [{}, {"model": "b"}, {"dtype": "fp16"}, {"tp_size": 2}, {"tp_size": 2, "tp_rank": 1}, {"first_layer": 3}]
    spaces = [*(KeySpace(replace(SPEC, **each), "", "") for each in changes), KeySpace(SPEC, "x", ""), KeySpace(SPEC, "", "x")]
    keys = [key.hex() for space in spaces for key in (*space.hash_tokens(TOKENS[:4]), *space.hash_names(["a"]))]
    assert len(set(keys)) == 2 * len(spaces)
    assert keys[:2] == ["4676bf7dcb7440ad71f33a734059d098", "466b40324a0d7693036ea49cb563e371"]


async def test_cancelled_put_waits_for_its_copy_and_stores_nothing(start_sidecar, monkeypatch):
    sidecar = start_sidecar()
    copying = threading.Event()
    resume = threading.Event()
    async with kvferry.AsyncClient(SPEC, sidecar.path) as client:
        with monkeypatch.context() as patch:
            patch.setattr(store, "_MAX_INLINE_BYTES", 0)
            patch.setattr(KVTensors, "copy", lambda *_, **__: (copying.set(), resume.wait()))
            put = asyncio.create_task(client.put(TOKENS, KV))
            await asyncio.to_thread(copying.wait)
            put.cancel()
            done, _ = await asyncio.wait([put], timeout=0.05)
            assert await client.lookup(TOKENS) == 0
            resume.set()
            assert not done
            with pytest.raises(asyncio.CancelledError):
                await put
        wait_until(lambda: not sidecar.status("store0").holdings)
        assert await client.lookup(TOKENS) == 0
        await client.put(TOKENS, KV)
        assert np.array_equal(await client.get(TOKENS), KV[:, :, :16])


def test_error_for_a_sidecar_without_a_store_names_the_flag_that_enables_it(connect, start_sidecar):
    with pytest.raises(errors.ConfigError, match="--store-bytes"):
        connect(sidecar=start_sidecar(store_bytes=0)).lookup(TOKENS)


@pytest.mark.slow
def test_client_reconnects_to_a_restarted_sidecar_and_reads_its_blocks_from_disk(connect, start_sidecar, tmp_path):
    sidecar = start_sidecar(disk_dir=tmp_path / "disk", disk_bytes="4MiB")
    client = connect(sidecar=sidecar)
    client.put(TOKENS, KV)
    wait_until(lambda: (disk := sidecar.status("store0").disk) and disk.blocks == 4)
    sidecar.stop()
    with pytest.raises(errors.PeerUnavailableError):
        client.get(TOKENS)
    sidecar.start()
    wait_until(lambda: client._store.attachment and client.lookup(TOKENS))
    assert np.array_equal(client.get(TOKENS), KV[:, :, :16])


@pytest.mark.slow
def test_get_reads_from_a_peer(connect, start_sidecar, tmp_path, request):
    redis = RedisServer(tmp_path)
    request.addfinalizer(redis.kill)
    writer, reader = (connect(sidecar=start_sidecar(directory=redis.url, path="tcp")) for _ in range(2))
    reader.put(range(1, 401), random_kv(400))  # A fast put must not make recomputation look cheaper than a read.
    writer.put(TOKENS, KV)
    wait_until(lambda: reader.lookup(TOKENS))
    assert np.array_equal(reader.get(TOKENS), KV[:, :, :16])


def test_importing_kvferry_loads_neither_numpy_nor_grpc_nor_torch():
    code = "import sys, kvferry; assert not {'numpy', 'grpc'} & {*sys.modules}; kvferry.Client; assert 'torch' not in sys.modules"
    subprocess.run([sys.executable, "-c", code], check=True)
