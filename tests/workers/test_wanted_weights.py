"""How an instance examines a checkpoint before the routers have it loaded."""

import numpy as np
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


def test_checkpoint_must_fit_the_shapes_of_the_model(tmp_path):
    def save(name, **tensors):
        (tmp_path / name).mkdir()
        save_file(tensors, tmp_path / name / "model.safetensors")
        return str(tmp_path / name)

    model = save("model", w=np.zeros((2, 4), np.float32))
    larger = save("larger", w=np.zeros((4, 4), np.float32))
    assert _examine(larger, model) == ("", "its tensor 'w' has the shape [4, 4], but the model's has [2, 4]")
    assert _examine(larger, str(tmp_path / "removed"))[1] == ""
    assert _examine(save("packed", w=np.zeros((2, 2), np.uint8), scale=np.ones(1)), model)[1] == ""
    assert _examine(save("trained", w=np.ones((2, 4), np.float32)), model)[1] == ""
