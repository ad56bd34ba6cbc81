"""Hand three blocks from a prefill process to a decode process."""

import multiprocessing

import numpy as np

import kvferry

SPEC = kvferry.KVSpec("my-model", layers=4, heads=2, head_dim=64, dtype="float16")
SHAPE = (4, 2, 32, 16, 2, 64)  # layers, K and V, blocks, block_tokens, heads, head_dim


def decode(source: str) -> None:
    kv = np.zeros(SHAPE, np.float16)
    with kvferry.Client(SPEC) as client:
        reports = client.register(kv).receive("request-1", [0, 1, 2], source).result()
    assert all((kv[layer, :, :3] == layer + 1).all() for layer in range(SPEC.layers))
    print(f"received {sum(report.bytes for report in reports)} bytes over {reports[0].path.value}")


def prefill() -> None:
    kv = np.zeros(SHAPE, np.float16)
    blocks = [7, 20, 9]
    with kvferry.Client(SPEC) as client:
        cache = client.register(kv)
        peer = multiprocessing.get_context("spawn").Process(target=decode, args=(cache.address,))
        peer.start()
        handoff = cache.send("request-1", len(blocks))
        for layer in range(SPEC.layers):
            kv[layer, :, blocks] = layer + 1  # The model computes a layer here.
            handoff.write(blocks, layer)  # A block is sent once all its layers are written.
        handoff.result()
        peer.join()


if __name__ == "__main__":
    prefill()
