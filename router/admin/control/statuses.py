"""Reads the statuses of a sidecar's pools: in one call, or one by one if they exceed the size of a message."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from kvferry.common.protocol.pool_lists import ListPools, PoolList, build_pool_list
from kvferry.control import Empty
from kvferry.errors import DeadlineExceededError, KvferryError, PeerUnavailableError
from kvferry.node import NodeStatus
from kvferry.proto.codec import api, rpc
from kvferry.proto.codec.channels import Channels

Target = tuple[str, str]
"""A pool's node name and gRPC target."""

# The one call is rarely tried again after it has failed.
_UNSUPPORTED_SECONDS = 3600.0
_MAX_FLEET_HANDOFFS = 2048


def group_by_sidecar(targets: Iterable[Target]) -> list[tuple[Target, ...]]:
    groups: dict[str, list[Target]] = {}
    for target in targets:
        groups.setdefault(target[1].partition("#")[0], []).append(target)
    return [tuple(group) for group in groups.values()]


def count_handoffs_per_pool(num_pools: int) -> int:
    """Return how many recent hand-offs to read from each pool, so that their total does not grow with the fleet."""
    return max(1, _MAX_FLEET_HANDOFFS // max(1, num_pools))


class StatusReader:
    def __init__(self, channels: Channels) -> None:
        self._channels = channels
        self._unsupported_until: dict[str, float] = {}  # By address, oldest first.

    async def read_statuses(
        self, targets: Sequence[Target], max_handoffs: int, seconds: float
    ) -> list[NodeStatus | KvferryError]:
        """Return the status of each of one sidecar's pools, or the error from requesting it."""
        request = ListPools(tuple(node for node, _ in targets), max_handoffs)
        try:
            listed = await self._list(targets, request, seconds)
        except KvferryError as error:
            return [error] * len(targets)
        found = {str(each.info.address.node): each for each in listed.pools} if listed else {}
        if found.keys() >= set(request.nodes):
            return [found[node] for node in request.nodes]
        return await self._read_each(targets, max_handoffs, seconds)

    async def read_metrics(self, targets: Sequence[Target], seconds: float) -> PoolList:
        """Return what a scrape needs of one sidecar. Raises KvferryError if none of its pools responds."""
        request = ListPools(tuple(node for node, _ in targets), for_metrics=True)
        if listed := await self._list(targets, request, seconds):
            return listed
        results = await self._read_each(targets, 0, seconds)
        # A pool may respond in the place of another, and a new sidecar at the address of one that has left.
        found = {str(each.info.address.node): each for each in results if isinstance(each, NodeStatus)}
        if not found and isinstance(results[0], KvferryError):
            raise results[0]
        return build_pool_list(request, [found[node] for node in request.nodes if node in found])

    async def _list(self, targets: Sequence[Target], request: ListPools, seconds: float) -> PoolList | None:
        """Return None if the pools have to be read one by one."""
        node, control = targets[0]
        address = control.partition("#")[0]
        unsupported = self._unsupported_until
        while unsupported and next(iter(unsupported.values())) <= time.monotonic():
            del unsupported[next(iter(unsupported))]
        if len(targets) == 1 or address in unsupported:
            return None
        try:
            return await rpc.call(self._channels.to(address), api.LIST_POOLS, request, seconds, node)
        except (PeerUnavailableError, DeadlineExceededError):
            raise
        except KvferryError:  # All pools together exceed the size of a message.
            unsupported[address] = time.monotonic() + _UNSUPPORTED_SECONDS
            return None

    async def _read_each(self, targets: Sequence[Target], max_handoffs: int, seconds: float) -> list[NodeStatus | KvferryError]:
        response = replace(api.GET_STATUS.response, read=partial(_decode_status, max_handoffs))
        method = replace(api.GET_STATUS, response=response)

        async def read(node: str, control: str) -> NodeStatus | KvferryError:
            try:
                return await rpc.call(self._channels.to(control), method, Empty(), seconds, node)
            except KvferryError as error:
                return error

        return await asyncio.gather(*(read(node, control) for node, control in targets))


def _decode_status(max_handoffs: int, message: Any) -> NodeStatus:
    del message.handoffs[max_handoffs:]
    return api.GET_STATUS.response.read(message)
