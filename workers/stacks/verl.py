"""A checkpoint-engine backend for verl, which moves weights from the trainer to the rollout workers through sidecars.

The first trainer rank publishes one bucket at a time, so no process holds the whole model. Each rollout worker fetches a bucket
from its parent in a tree and posts its own handle, which both serves its children and tells the trainer that it has the bucket.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import Any

import ray
import torch
from torch.distributed import DistError, TCPStore  # type: ignore[attr-defined]
from verl.checkpoint_engine import CheckpointEngine, CheckpointEngineRegistry
from verl.utils.device import get_device_name, get_torch_device

from kvferry import AsyncClient
from kvferry.common.host_addresses import warn_if_local_name
from kvferry.errors import ConfigError, PeerUnavailableError
from kvferry.workers.client.memory.arrays import move_tensor

_TRAINER = 0  # Rollout workers have the ranks from 1 on.
_END = "end"
_FAILED = "failed: "


def plan_parents(hosts: Sequence[str]) -> list[int]:
    """Return the rank that each rollout worker fetches from, given the hosts of the trainer and of those workers.

    The first ranks of all hosts form a binary tree, and serve the others on their hosts. A bucket thus enters each host once.
    """
    first = {host: hosts.index(host) for host in dict.fromkeys(hosts)}
    leaders = list(first.values())
    parents = {leader: leaders[number // 2] for number, leader in enumerate(leaders[1:])}
    return [parents.get(rank, first[host]) for rank, host in enumerate(hosts) if rank != _TRAINER]


def _fill_buckets(weights: Iterable[tuple[str, torch.Tensor]], max_bytes: int) -> Iterator[dict[str, torch.Tensor]]:
    """Yield copies of the tensors in host memory. A tensor that exceeds ``max_bytes`` gets a bucket of its own."""
    bucket: dict[str, torch.Tensor] = {}
    num_bytes = 0
    for name, tensor in weights:
        if bucket and num_bytes + tensor.nbytes > max_bytes:
            yield bucket
            bucket = {}
            num_bytes = 0
        bucket[name] = move_tensor(tensor, "cpu")  # The trainer may reuse the memory for its next tensor.
        num_bytes += tensor.nbytes
    if bucket:
        yield bucket


class _Board:
    """One rank's view of the key-value store of an update, in which every rank posts once per bucket."""

    def __init__(self, store: TCPStore, rank: int) -> None:
        self._store = store
        self._rank = rank
        self.num_posts = 0

    def post(self, text: str) -> None:
        self._store.set(f"{self.num_posts}/{self._rank}", text)
        self.num_posts += 1

    async def read(self, bucket: int, rank: int) -> str:
        """Wait for a rank's post. Raises PeerUnavailableError if that rank fails or stays silent."""
        what = f"{'the trainer' if rank == _TRAINER else f'rollout worker {rank - 1}'} did not pass on bucket {bucket}"
        try:
            text = (await asyncio.to_thread(self._store.get, f"{bucket}/{rank}")).decode()
        except DistError as error:
            raise PeerUnavailableError(what, why=str(error), hint="Check its log, or raise the backend's timeout.") from None
        if text.startswith(_FAILED):
            raise PeerUnavailableError(what, why=text.removeprefix(_FAILED))
        return text

    @contextmanager
    def report_failure(self) -> Iterator[None]:
        """Post an exception, so that the other ranks fail at once instead of timing out."""
        try:
            yield
        except (Exception, GeneratorExit) as error:
            # A cancellation is not posted, because a pending read of the TCPStore would block the post.
            with suppress(DistError):
                self.post(f"{_FAILED}{str(error) or 'its loader stopped early'}")
            raise


class KvferryCheckpointEngine(CheckpointEngine):
    """The backend ``kvferry``. The first trainer rank and each rollout worker run their own sidecar.

    Args:
        bucket_size: The number of bytes per publication.
        is_master: Whether this is the first trainer rank.
        sidecar: Options of ``kvferry daemon``. By default the sidecar listens on free ports of the Ray node's address.
        timeout: How long to wait for each bucket, in seconds.
    """

    def __init__(
        self, bucket_size: int, is_master: bool = False, sidecar: Mapping[str, object] | None = None, timeout: float = 600.0
    ) -> None:
        if bucket_size <= 0 or not isinstance(timeout, int | float) or timeout <= 0:
            raise ConfigError("update_weights_bucket_megabytes and the kvferry backend's timeout must be positive numbers")
        self._bucket_size = bucket_size
        self._is_master = is_master
        self._timeout = timedelta(seconds=timeout)
        self._host = ray.util.get_node_ip_address().strip("[]")
        listen = f"[{self._host}]:0" if ":" in self._host else f"{self._host}:0"
        # The sidecar starts on first use, so trainer ranks other than the first never start one.
        self._client = AsyncClient(sidecar={"listen": listen, "data_listen": listen, **(sidecar or {})}, timeout=timeout)
        self._board: _Board | None = None
        self._peers: Sequence[int] = ()  # This rank waits for the messages of these ranks.

    def prepare(self) -> dict[str, Any]:
        """Return this worker's host. The first trainer rank also opens the TCPStore for this update, and returns its port."""
        if not self._is_master:
            return {"host": self._host}
        warn_if_local_name(self._host, "host")
        listener = socket.create_server((self._host, 0), family=socket.AF_INET6 if ":" in self._host else socket.AF_INET)
        port = listener.getsockname()[1]
        # Without a socket of ours, the store would listen on all interfaces.
        store = TCPStore(
            self._host, port, is_master=True, timeout=self._timeout, wait_for_workers=False, master_listen_fd=listener.detach()
        )
        self._board = _Board(store, _TRAINER)
        return {"host": self._host, "port": port}

    @classmethod
    def build_topology(
        cls, actor_wg_world_size: int, rollout_world_size: int, metadata: list[dict[str, Any]]
    ) -> tuple[dict[str, list[Any]], dict[str, list[Any]]]:
        """Return the arguments of :meth:`init_process_group` for each trainer rank and each rollout worker."""
        (trainer,) = (each for each in metadata[:actor_wg_world_size] if "port" in each)
        ranks = list(range(1, rollout_world_size + 1))
        parents = plan_parents([each["host"] for each in (trainer, *metadata[actor_wg_world_size:])])
        rollout: dict[str, list[Any]] = {"peers": [[parent] for parent in parents], "rank": ranks}
        return {"peers": [ranks] * actor_wg_world_size}, rollout | {"trainer": [trainer] * rollout_world_size}

    def init_process_group(self, peers: Sequence[int], rank: int = _TRAINER, trainer: Mapping[str, Any] | None = None) -> None:
        self._peers = peers
        if trainer is not None:
            self._board = _Board(TCPStore(trainer["host"], trainer["port"], timeout=self._timeout), rank)

    def finalize(self) -> None:
        """Close the update's TCPStore. The sidecar keeps its pool and connections for the next update."""
        self._board = None

    async def close(self) -> None:
        """Stop the sidecar, which otherwise ends with the process."""
        await self._client.close()

    async def send_weights(self, weights: Iterable[tuple[str, torch.Tensor]], global_steps: int | None = None) -> None:
        """Publish the weights, and return once every rollout worker has taken all of them."""
        if not self._is_master:
            for _ in weights:  # The other trainer ranks must iterate too, because a collective gathers each tensor.
                pass
            return
        board = self._get_board()
        with board.report_failure():
            for number, bucket in enumerate(_fill_buckets(weights, self._bucket_size)):
                # Workers must have the previous bucket first, because a larger bucket replaces the pool that holds it.
                await self._wait_for_workers(board)
                board.post(await self._client.publish_weights(f"step-{global_steps}/{number}", bucket))
                bucket.clear()
            await self._wait_for_workers(board)
            board.post(_END)
            await self._wait_for_workers(board)

    async def receive_weights(self, global_steps: int | None = None) -> AsyncIterator[tuple[str, torch.Tensor]]:
        """Yield each tensor on this worker's device. They are copies, because verl's loaders keep some past their bucket."""
        board = self._get_board()
        (parent,) = self._peers
        device = get_device_name() if get_torch_device().is_available() else "cpu"
        with board.report_failure():
            while (handle := await board.read(board.num_posts, parent)) != _END:
                async with self._client.open_weights(handle) as bucket:
                    board.post(bucket.handle)
                    for name in bucket:
                        yield name, move_tensor(bucket.view(name, "torch"), device)
            board.post(_END)

    async def _wait_for_workers(self, board: _Board) -> None:
        for rank in self._peers if board.num_posts else ():
            await board.read(board.num_posts - 1, rank)

    def _get_board(self) -> _Board:
        if self._board is None:
            raise ConfigError("no weight update is in progress", hint="Call prepare and init_process_group first.")
        return self._board


CheckpointEngineRegistry.register("kvferry")(KvferryCheckpointEngine)
