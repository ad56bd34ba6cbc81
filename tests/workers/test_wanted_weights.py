"""How an instance examines a checkpoint before the routers have it loaded."""

import json

import numpy as np
import pytest
from safetensors.numpy import save_file

from kvferry.workers.wanted_weights import _examine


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
}
UNFUSED = dict.fromkeys(["model.layers.0.experts.0.weight", "model.layers.0.experts.1.weight"])


@pytest.mark.parametrize(
    ("changes", "problem"),
    [
        ({}, ""),
        ({"model.layers.1.mlp.weight": matrix(dtype=np.float16)}, ""),
        (dict.fromkeys(["model.layers.1.rotary_emb.inv_freq", "model.layers.2.eh_proj.weight", "mtp.fc.weight"]), ""),
        (UNFUSED | {"model.layers.0.experts.fused": matrix(4)}, ""),
        (UNFUSED | {"model.layers.0.experts.fused": matrix(2)}, "it lacks the tensor 'model.layers.0.experts."),
        ({"model.layers.1.mlp.weight": None}, "it lacks the tensor 'model.layers.1.mlp.weight'"),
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
