import numpy as np

import kvferry

spec = kvferry.KVSpec("my-model", layers=4, heads=2, head_dim=64, dtype="float32")
tokens = list(range(100))
kv = np.random.default_rng().random((4, 2, 100, 2, 64), np.float32)  # layers, K and V, tokens, heads, head_dim
with kvferry.Client(spec) as client:
    client.put(tokens, kv)
    prefix = client.get([*tokens[:70], 7, 7, 7])
assert np.array_equal(prefix, kv[:, :, :64])
print(f"{prefix.shape[2]} tokens were cached")
