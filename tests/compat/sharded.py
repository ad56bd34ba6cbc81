"""Formats and contents of the per-rank stores in ``released/COMMIT/shards/``. It also runs in an export of each release."""

import hashlib
from dataclasses import replace

import numpy as np

from kvferry.keys import Fingerprint, block_keys
from kvferry.layout import Axis, Kind, Layout
from tests.compat import snapshots

NUM_BLOCKS = 10  # The objects hold the first 8.
NAMESPACE = "acme"
TOKENS = [7919 * index for index in range(4 * NUM_BLOCKS)]
# The number of ranks, and the fields in which whole blocks differ from the recorded vLLM layout.
CASES = {
    "gqa-tp2": (2, {"heads": 4}),
    "mla-tp2": (2, {"heads": 1, "tensors": 1, "kind": Kind.LATENT}),
    "gqa-tp4-replicated": (4, {"heads": 2}),
}


def describe_whole(case):
    """Return the layout and the fingerprint at TP1."""
    recorded = snapshots.load("keys")["vllm"]
    return replace(Layout.from_json(recorded["layout"]), **CASES[case][1]), Fingerprint.from_json(recorded["fingerprint"])


def describe_ranks(case):
    """Return the layout and the fingerprint of each rank's store, as both releases built them."""
    (whole, fingerprint) = describe_whole(case)
    size = CASES[case][0]
    ranks = []
    for rank in range(size):
        heads = max(1, whole.heads // size)
        copies = max(1, size // whole.heads)
        layout = replace(whole, heads=heads, tp_rank=rank, tp_size=size, head_copies=copies)
        held = layout.held_heads
        clause = f", heads {held[0]} to {held[-1]} of {whole.heads}" if heads < whole.heads else ""
        ranks.append((layout, replace(fingerprint, dtype=fingerprint.dtype + clause)))
    return ranks


def compute_keys(fingerprint):
    return tuple(block_keys(NAMESPACE, fingerprint, 4, TOKENS))


def make_content(case):
    """Return the bytes of whole blocks as [block, layer, head, rest]."""
    whole, _ = describe_whole(case)
    data = hashlib.shake_128(case.encode()).digest(NUM_BLOCKS * whole.block_bytes)
    return np.frombuffer(data, np.uint8).reshape(NUM_BLOCKS, whole.layers, whole.heads, -1)


def view_blocks(worker):
    """Return a worker's pool as [block, layer, head, rest]."""
    layout = worker.layout
    assert layout.order[:3] == (Axis.LAYER, Axis.BLOCK, Axis.HEAD)
    return worker.arena.array[: layout.pool_bytes].reshape(layout.layers, layout.blocks, layout.heads, -1).swapaxes(0, 1)


def locate_disk(folder, rank):
    return folder / "disk" / f"rank{rank}" if rank else folder / "disk"
