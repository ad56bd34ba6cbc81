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
