"""Opens the disk and object-store tiers of a store pool."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import TYPE_CHECKING

from kvferry.clock import Clock, SystemClock
from kvferry.config import DaemonConfig
from kvferry.errors import ConfigError
from kvferry.kvstore.daemon.order.gate import Gate
from kvferry.kvstore.daemon.order.state import Order
from kvferry.kvstore.daemon.pools.state import PoolState
from kvferry.kvstore.daemon.tiers.costs import CostModel
from kvferry.kvstore.daemon.tiers.disk import DiskTier
from kvferry.kvstore.daemon.tiers.drives import lock_working_folders
from kvferry.transfer.regions import Bytes

if TYPE_CHECKING:
    from kvferry.kvstore.daemon.erasing.objects import BucketFloors
    from kvferry.kvstore.daemon.tiers.objects import ObjectTier
    from kvferry.kvstore.objects.bucket import Bucket


def open_tiers(
    config: DaemonConfig,
    arena: Bytes,
    stack: AsyncExitStack,
    disk_dirs: Sequence[Path] = (),
    hung: Sequence[Path] = (),
    floors: BucketFloors | None = None,
    *,
    state: PoolState,
    gate: Gate,
    costs: CostModel,
) -> tuple[DiskTier | None, ObjectTier | None]:
    """Open the disk and object storage tiers that ``config`` enables, and register their clean-up with ``stack``.

    Args:
        disk_dirs: The directories to use instead of ``config.disk_dir``, for a pool that several ranks share.
        hung: The directories whose disks do not respond. The disk tier starts without using them.

    Raises:
        ConfigError: A tier cannot be used.
    """
    disk = objects = None
    if config.disk_dir is not None:
        folders, failed = lock_working_folders(disk_dirs or [config.disk_dir], hung)
        first = folders[0] if folders else None
        disk = DiskTier(arena, first, config.disk_bytes, config.disk_write, folders[1:], failed, state=state, gate=gate)
        stack.push_async_callback(disk.close)
    if config.object_url:
        bucket = floors.bucket if floors else open_bucket(config.object_url, state.clock)
        # The object tier needs the optional obstore package, so import it only when needed.
        from kvferry.kvstore.daemon.tiers.objects import ObjectTier

        objects = ObjectTier(arena, bucket, state.clock, floors, gate.is_dead, gate.find_unnamed_tenant, state=state, costs=costs)
        stack.push_async_callback(objects.close)
    return disk, objects


def open_bucket_floors(url: str, order: Order, name: str) -> BucketFloors:
    """Open the object store bucket at ``url``, and return the helper that deletes an erased tenant's or model's KV from it.

    All pools of a sidecar share that helper. Raises ConfigError if the bucket cannot be used.
    """
    bucket = open_bucket(url, SystemClock())
    # This module needs the optional obstore package, so import it only when needed.
    from kvferry.kvstore.daemon.erasing.objects import BucketFloors

    return BucketFloors(order, bucket, name)


def open_bucket(url: str, clock: Clock) -> Bucket:
    try:
        from kvferry.kvstore.objects.bucket import Bucket
    except ModuleNotFoundError as error:
        hint = "Install it: pip install 'kvferry[object]'."
        raise ConfigError("--object-url needs the obstore package", why=str(error), hint=hint) from error
    return Bucket(url, clock)


def list_disk_dirs(base: Path, rank: int, local_ranks: Sequence[int]) -> list[Path]:
    """Return the disk directory of each of ``local_ranks``. ``rank`` is the global rank of the first of them.

    If ``base`` contains ``{rank}``, each global rank is substituted for it. Otherwise local rank 0 uses ``base``, and local rank
    N its subdirectory ``rankN``.
    """
    if "{rank}" in str(base):
        return [Path(str(base).replace("{rank}", str(rank + each - local_ranks[0]))) for each in local_ranks]
    return [base / f"rank{each}" if each else base for each in local_ranks]
