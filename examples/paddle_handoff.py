"""Hand a cache of head-major Paddle tensors, the shape that FastDeploy uses, from one process to another."""

import multiprocessing

import paddle

import kvferry

SPEC = kvferry.KVSpec("my-model", layers=4, heads=2, head_dim=128, dtype=paddle.bfloat16, block_tokens=64, head_major=True)
SHAPE = [32, 2, 64, 128]  # blocks, heads, block_tokens, head_dim
BLOCKS = [7, 20, 9]


def compute_cache() -> list[list[paddle.Tensor]]:
    paddle.seed(0)
    return [[paddle.randn(SHAPE).astype("bfloat16") for _ in "KV"] for _ in range(SPEC.layers)]


def decode(source: str) -> None:
    kv = [[paddle.zeros(SHAPE, "bfloat16") for _ in "KV"] for _ in range(SPEC.layers)]
    with kvferry.Client(SPEC) as client:
        reports = client.register(kv).receive("request-1", [0, 1, 2], source).result()
    for received, computed in zip(kv, compute_cache(), strict=True):
        assert all((ours.numpy()[:3] == theirs.numpy()[BLOCKS]).all() for ours, theirs in zip(received, computed, strict=True))
    print(f"received {sum(report.bytes for report in reports)} bytes")


def prefill() -> None:
    with kvferry.Client(SPEC) as client:
        cache = client.register(compute_cache())
        peer = multiprocessing.get_context("spawn").Process(target=decode, args=(cache.address,))
        peer.start()
        handoff = cache.send("request-1", len(BLOCKS))
        handoff.write(BLOCKS)
        handoff.result()
        peer.join()


if __name__ == "__main__":
    prefill()
