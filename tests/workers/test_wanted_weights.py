"""How an instance examines a checkpoint before the routers have it loaded."""

import base64
import json
import zlib
from itertools import product

import numpy as np
import pytest
from safetensors.numpy import save_file

from kvferry.errors import InvalidRequestError
from kvferry.workers.client.manifest import Handle
from kvferry.workers.client.outline import TensorType, decode_outline, encode_outline
from kvferry.workers.wanted_weights import _examine, _examine_handle


def test_shards_beside_an_earlier_model_safetensors_are_examined(tmp_path):
    save_file({"w": np.zeros(4)}, tmp_path / "model.safetensors")
    (tmp_path / "model.safetensors.index.json").write_text('{"weight_map": {"w": "shard.safetensors"}}')
    assert _examine(str(tmp_path)) == ("", "shard.safetensors is missing")
    digests = set()
    for name in ("shard", "consolidated"):
        for value in (1.0, 2.0):
            save_file({"w": np.full(4, value)}, tmp_path / f"{name}.safetensors")
            digest, problem = _examine(str(tmp_path))
            assert not problem
            digests.add(digest)
    assert len(digests) == 4


def test_pickled_checkpoint_has_a_digest_of_its_weights_alone(tmp_path):
    (tmp_path / "pytorch_model.bin").write_bytes(b"first")
    first = _examine(str(tmp_path))
    (tmp_path / "optimizer.pt").write_bytes(b"state")
    assert _examine(str(tmp_path)) == first
    (tmp_path / "pytorch_model.bin").write_bytes(b"second")
    assert _examine(str(tmp_path)) != first


def save(directory, tensors, **config):
    directory.mkdir()
    save_file(tensors, directory / "model.safetensors")
    (directory / "config.json").write_text(json.dumps({"num_hidden_layers": 2} | config))
    return str(directory)


def matrix(num_rows=2, dtype=np.float32):
    return np.ones((num_rows, 4), dtype)


MODEL = {
    "lm_head.weight": matrix(),
    "model.norm.weight": matrix(1),
    "model.layers.0.experts.0.weight": matrix(),
    "model.layers.0.experts.1.weight": matrix(),
    "model.layers.1.mlp.weight": matrix(),
    "model.layers.1.rotary_emb.inv_freq": matrix(),
    "model.layers.2.eh_proj.weight": matrix(),
    "mtp.fc.weight": matrix(),
    "visual.blocks.5.weight": matrix(),
}
UNFUSED = dict.fromkeys(["model.layers.0.experts.0.weight", "model.layers.0.experts.1.weight"])


@pytest.mark.parametrize(
    ("changes", "problem"),
    [
        ({}, ""),
        ({"model.layers.1.mlp.weight": matrix(dtype=np.float16)}, ""),
        (dict.fromkeys(["model.layers.1.rotary_emb.inv_freq", "model.layers.2.eh_proj.weight", "mtp.fc.weight"]), ""),
        (UNFUSED | {"model.layers.0.experts.fused": matrix(4)}, "it lacks the tensor 'model.layers.0.experts."),
        (UNFUSED | {"model.layers.0.experts.fused": matrix(2)}, "it lacks the tensor 'model.layers.0.experts."),
        ({"model.layers.1.mlp.weight": None}, "it lacks the tensor 'model.layers.1.mlp.weight'"),
        ({"model.layers.3.mlp.weight": matrix()}, "its tensor 'model.layers.3.mlp.weight' is in a layer that the model lacks"),
        ({"model.layers.3.mlp.weight": matrix(), "model.layers.3.eh_proj.weight": matrix()}, ""),
        ({"visual.blocks.5.weight": None}, "it lacks the tensor 'visual.blocks.5.weight'"),
        ({"lm_head.weight": None}, "it lacks the tensor 'lm_head.weight'"),
        ({"model.layers.1.mlp.weight": matrix(4)}, "its tensor 'model.layers.1.mlp.weight' is F32[4, 4], but"),
        ({"model.layers.1.mlp.weight": matrix(4, np.float16)}, "its tensor 'model.layers.1.mlp.weight' is F16[4, 4], but"),
        ({"model.layers.1.mlp.weight": matrix(dtype=np.int8)}, "its tensor 'model.layers.1.mlp.weight' is I8[2, 4], but"),
    ],
)
def test_checkpoint_must_replace_every_tensor_of_the_model(tmp_path, changes, problem):
    model = save(tmp_path / "model", MODEL)
    tensors = {name: tensor for name, tensor in (MODEL | changes).items() if tensor is not None}
    digest, found = _examine(save(tmp_path / "update", tensors), model)
    assert found.startswith(problem)
    assert (bool(found), bool(digest)) == (bool(problem), not problem)


def test_tied_head_may_be_left_out_but_not_untied(tmp_path):
    model = save(tmp_path / "model", MODEL, tie_word_embeddings=True)
    headless = {name: tensor for name, tensor in MODEL.items() if name != "lm_head.weight"}
    assert _examine(save(tmp_path / "headless", headless), model)[1] == ""
    assert "does not tie" in _examine(save(tmp_path / "untied", MODEL, tie_word_embeddings=False), model)[1]


def test_model_is_remembered_after_its_files_are_removed(tmp_path):
    model = save(tmp_path / "model", MODEL)
    partial = save(tmp_path / "partial", {"lm_head.weight": matrix()})
    assert _examine(model, model)[1] == ""
    (tmp_path / "model/model.safetensors").unlink()
    assert "it lacks" in _examine(partial, model)[1]


def publish(tensors):
    outline = encode_outline({name: TensorType(each.dtype.name, each.shape) for name, each in tensors.items()})
    return str(Handle("v1", "nonce", 0, 1, ("trainer:1",), outline))


def test_handle_is_examined_without_its_trainer(tmp_path):
    model = save(tmp_path / "model", MODEL)
    assert _examine_handle(publish(MODEL), model) == ""
    assert "it lacks" in _examine_handle(publish({"lm_head.weight": matrix()}), model)
    assert "float32[4, 4]" in _examine_handle(publish(MODEL | {"lm_head.weight": matrix(4)}), model)
    assert "not a string that publish_weights" in _examine_handle("a typo", model)


@pytest.mark.parametrize("prefix", ["_orig_mod.", "module.", "base_model.model."])
def test_state_dict_of_a_wrapped_model_is_refused(tmp_path, prefix):
    wrapped = {prefix + name: tensor for name, tensor in MODEL.items()}
    assert "is named after a wrapper" in _examine_handle(publish(wrapped), save(tmp_path / "model", MODEL))


def test_model_without_safetensors_needs_each_of_its_layers(tmp_path):
    model = save(tmp_path / "model", MODEL)
    (tmp_path / "model/model.safetensors").unlink()
    assert _examine_handle(publish(MODEL), model) == ""
    assert _examine_handle(publish({"model.layers.0.mlp.weight": matrix()}), model) == "it lacks layer 1"


def test_outline_of_a_large_mixture_of_experts_is_small_and_exact():
    parts = [f"{name}_proj.{kind}" for name in ("gate", "up", "down") for kind in ("weight", "weight_scale_inv")]
    names = [f"model.layers.{layer}.mlp.experts.{expert}.{part}" for layer, expert, part in product(range(58), range(256), parts)]
    tensors = dict.fromkeys(names, TensorType("float8_e4m3fn", (2048, 7168)))
    tensors |= dict.fromkeys(["model", ".", "model.layers.3.norm"], TensorType("bfloat16", ()))
    outline = encode_outline(tensors)
    assert len(outline) < 2000
    assert decode_outline(outline) == tensors


@pytest.mark.parametrize("nodes", [b"[]", b"{", b'[[null, [["cycle", 0]]]]', b'[[null, [["a", 7]]]]'])
def test_malformed_outline_is_refused(nodes):
    with pytest.raises(InvalidRequestError):
        decode_outline(base64.b64encode(zlib.compress(nodes)).decode())
