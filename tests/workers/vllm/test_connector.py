"""What the connector for vLLM decides, without vLLM."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import huggingface_hub.constants
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvferry.errors import ConfigError, InvalidRequestError, LayoutMismatchError, ModelFilesError
from kvferry.layout import Axis, DType
from kvferry.types import BlockId, RequestId
from kvferry.workers.vllm.cache.format import View, layout_of
from kvferry.workers.vllm.identity.checkpoints import model_directory
from kvferry.workers.vllm.messages.params import Source, build_response_params, get_transfer_id, source_of
from kvferry.workers.vllm.settings import settings_of

R = RequestId("r")
OTHER = RequestId("other")
NAME = RequestId("what peers say")
LAYERS = 3
SIZE = 4


def views(layers: int, shape: tuple[int, int, int, int], *, blocks_outermost: bool) -> list[View]:
    """Of a storage of float32, as numpy strides it."""
    blocks, *page = shape
    axes = (blocks, layers) if blocks_outermost else (layers, blocks)
    storage = np.empty((*axes, *page), np.float32)
    if blocks_outermost:
        storage = storage.swapaxes(0, 1)
    start = storage.__array_interface__["data"][0]
    return [View(layer.__array_interface__["data"][0] - start, layer.shape, layer.strides) for layer in storage]


@given(st.integers(2, 4), st.tuples(st.integers(2, 5), st.integers(2, 3), st.integers(2, 6), st.just(8)), st.booleans())
def test_layout_matches_where_vllm_stores_each_page(
    layers: int, shape: tuple[int, int, int, int], blocks_outermost: bool
) -> None:
    given_views = views(layers, shape, blocks_outermost=blocks_outermost)
    layout = layout_of([given_views], DType.FLOAT32)
    assert (layout.layers, layout.blocks, layout.heads, layout.block_tokens, layout.head_dim) == (layers, *shape[:3], 4)
    for layer, view in enumerate(given_views):
        for block in range(shape[0]):
            assert layout.page_offset(layer, 0, BlockId(block)) == view.offset + block * view.strides[0]
    # All keys of a head, then all of its values.
    assert layout.strides[Axis.TENSOR] == shape[2] * layout.row_bytes


def test_mla_layout_has_one_tensor_instead_of_keys_and_values() -> None:
    as_numpy = views(2, (3, 1, 16, 576), blocks_outermost=False)
    as_vllm = [replace(view, strides=(view.strides[0], 2304, 2304, 4)) for view in as_numpy]
    layout = layout_of([as_vllm], DType.FLOAT32, latent=True)
    assert layout == layout_of([as_numpy], DType.FLOAT32, latent=True)
    assert (layout.tensors, layout.heads, layout.head_dim) == (1, 1, 576)


def test_kv_cache_whose_layers_have_inconsistent_strides_or_shapes_is_refused() -> None:
    known = views(2, (3, 2, 4, 8), blocks_outermost=False)
    with pytest.raises(LayoutMismatchError, match="strides"):
        layout_of([[replace(known[0], strides=(256, 32, 64, 4)), known[1]]], DType.FLOAT32)
    with pytest.raises(LayoutMismatchError, match="shapes"):
        layout_of([[known[0]], [replace(known[1], shape=(3, 2, 8, 8))]], DType.FLOAT32)


def test_transfer_params_round_trip_between_engines() -> None:
    source = Source("engine", ("10.0.0.1:4711",), R)
    params = build_response_params(source, [3, 4])
    assert source_of(params) == source
    assert source_of(params | {"do_remote_prefill": False}) is None
    assert source_of(None) is None
    for name in ("remote_engine_id", "remote_request_id", "remote_host", "remote_port"):
        with pytest.raises(InvalidRequestError, match=name):
            source_of(params | {name: None})
    assert get_transfer_id({"do_remote_decode": True}, R) == R
    assert get_transfer_id(params, R) is None


def test_transfer_params_carry_the_address_of_each_rank() -> None:
    source = Source("engine", ("10.0.0.1:4711", "10.0.0.1:4712"), R)
    params = build_response_params(source, [3, 4])
    assert source_of(params) == source
    for wrong in (5, "10.0.0.1:4712", [4712], None):
        with pytest.raises(InvalidRequestError, match="remote_other_ranks"):
            source_of(params | {"remote_other_ranks": wrong})


@pytest.mark.parametrize("name", ["listen", "max_tp_size", "most_ranks"])
def test_error_names_a_removed_setting(name: str) -> None:
    with pytest.raises(ConfigError, match=f"{name} has been removed"):
        settings_of({name: 2})


def test_each_rank_has_its_own_sidecar_settings() -> None:
    assert settings_of({"socket_dir": "/run/a"}).socket_dir == Path("/run/a")
    both = {"socket_dir": "/run/a-{rank}", "store_dir": "/run/{rank}/store"}
    second = settings_of(both, ranks=2).of_rank(1)
    assert (second.socket_dir, second.store_dir) == (Path("/run/a-1"), Path("/run/1/store"))
    with pytest.raises(ConfigError, match="one store_dir for 2 ranks"):
        settings_of(both | {"store_dir": "/run/a"}, ranks=2)


def test_concurrent_dispatch_uses_one_transfer_id_for_both_engines() -> None:
    params = {"transfer_id": "x", "remote_engine_id": "engine", "remote_host": "10.0.0.1", "remote_port": 4711}
    source = source_of(params | {"do_remote_prefill": True})
    assert source is not None
    assert source.early
    assert source.name == get_transfer_id(params | {"do_remote_decode": True}, R) == "x"


def test_hugging_face_model_name_resolves_to_its_cached_snapshot(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_CACHE", str(tmp_path))
    cached = tmp_path / "models--Qwen--Qwen3-0.6B"
    commit = "c1899de289a04d12100db370d81485cdf75e47ca"
    snapshot = cached / "snapshots" / commit
    size = {"size": 2, "blob_id": "0" * 40}
    listing = json.dumps({"format_version": 1, "files": {"config.json": size, "README.md": size}})  # vLLM takes what it needs
    files = ((cached / "refs" / "main", commit), (cached / "trees" / f"{commit}.json", listing), (snapshot / "config.json", "{}"))
    for file, content in files:
        file.parent.mkdir(parents=True)
        file.write_text(content)
    assert model_directory("Qwen/Qwen3-0.6B", None) == snapshot
    assert model_directory(str(tmp_path), None) == tmp_path
    with pytest.raises(ModelFilesError, match="Qwen/Absent"):
        model_directory("Qwen/Absent", None)
