"""Creates the files and the empty index of a disk tier, sized for the block format, quotas and eviction policy of its pool."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from kvferry.kvstore.daemon.blocks.slots import count_batch_slots
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.kvstore.daemon.tiers.drives import Drives
from kvferry.kvstore.disk.files import measure_slot
from kvferry.kvstore.disk.index import DiskIndex
from kvferry.kvstore.disk.lifetimes import Lifetimes
from kvferry.kvstore.disk.records import describe, tenant_of
from kvferry.kvstore.disk.stripes import StripedFiles


def open_files(store: Store, drives: Drives, directories: Sequence[Path], nbytes: int) -> StripedFiles:
    """Open the files for the blocks of ``store``, which may use ``nbytes`` in each directory. The call blocks on the disk."""
    description = describe(store.stored_layout, store.fingerprint)
    block_bytes = store.layout.block_bytes
    stripe_slots = count_batch_slots(measure_slot(block_bytes))
    return StripedFiles(directories, description, block_bytes, nbytes, stripe_slots, drives.by_directory)


def create_index(store: Store, num_slots: int) -> DiskIndex:
    """Create an empty disk index, in which a tenant's quota is the same fraction of the disk as it is of memory."""
    num_blocks = store.layout.blocks
    quotas = {tenant_of(namespace): limit * num_slots // num_blocks for namespace, limit in store.quotas.items()}
    shape = store.ask(lambda pool, _: pool.policy.class_shape)
    lifetimes = Lifetimes(shape, num_slots, num_blocks) if shape and num_slots else None
    return DiskIndex(num_slots, (), quotas, (), lifetimes)
