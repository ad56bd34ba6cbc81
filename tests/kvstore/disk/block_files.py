"""Opens the disk tier's files and fills them with random blocks."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import numpy as np

from kvferry.keys import BlockKey, Fingerprint
from kvferry.kvstore.daemon.blocks.slots import SlotBuffer
from kvferry.kvstore.disk.files import Bytes, DiskFiles
from kvferry.kvstore.disk.records import Record, describe
from kvferry.layout import DType, Layout

LAYOUT = Layout(layers=3, tensors=2, heads=2, head_dim=8, dtype=DType.FLOAT32, block_tokens=4, blocks=8)
FINGERPRINT = Fingerprint("tiny", "r1", "float32")
SLOTS = 6


def opened(folder: Path, layout: Layout = LAYOUT, fingerprint: Fingerprint = FINGERPRINT, slots: int = SLOTS) -> DiskFiles:
    return DiskFiles(folder, describe(layout, fingerprint), layout.block_bytes, slots * (4096 + 64))


def content(seed: int, files: DiskFiles, slots: int = SLOTS) -> Bytes:
    buffer = SlotBuffer(LAYOUT, files.slot_bytes, slots)
    buffer.memory[:] = np.random.default_rng(seed).integers(0, 256, len(buffer.memory), dtype=np.uint8)
    return buffer.memory


def record(files: DiskFiles, memory: Bytes, place: int, slot: int, turn: int = 1) -> Record:
    return Record(slot, BlockKey(bytes([slot + 1]) * 16), None, files.checksum(memory, place), turn)


def stored(folder: Path, slots: Sequence[int], seed: int = 1) -> Bytes:
    """Write random blocks to ``slots``, in this order; what they are."""
    files = opened(folder)
    memory = content(seed, files)
    files.write(memory, [(place, record(files, memory, place, slot)) for place, slot in enumerate(slots)])
    files.close()
    return memory
