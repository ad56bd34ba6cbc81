"""Groups the cluster's pools into instances, and calls their sidecars."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache, partial
from itertools import chain, pairwise
from typing import Any, TypeVar

from kvferry.common.pacing import gather_paced
from kvferry.common.protocol.generation import REFERENCE
from kvferry.common.redact import redact
from kvferry.control import Empty
from kvferry.errors import KvferryError, NotFoundError
from kvferry.node import NodeStatus, WorkerInfo
from kvferry.proto import admin_pb2 as pb
from kvferry.proto.codec import api, rpc
from kvferry.proto.codec.channels import Channels
from kvferry.router.admin.control.memo import Memo
from kvferry.router.admin.control.statuses import StatusReader, Target, count_handoffs_per_pool, group_by_sidecar
from kvferry.router.fleet.engine_cache import EngineCache
from kvferry.types import Role

Q = TypeVar("Q")
A = TypeVar("A")

Tokenize = Callable[[dict[str, Any]], Awaitable[Sequence[int]]]
"""Returns the token IDs for the body of a /tokenize request."""

_CALL_SECONDS = 5.0
# These calls may scan the sidecar's store, so their deadline grows with it. In the worst case, each block is a prefix of its own.
_SCANNING_METHODS = frozenset(each.method for each in (api.LIST_PROMPTS, api.LOCATE_BLOCKS, api.PIN_PROMPT, api.EVICT_PROMPT))
_SCAN_SECONDS_PER_BLOCK = 10e-6
_MAX_POOLS = 1 << 16
# Results for a few sidecars are always fresh. Beyond that they are cached, so that polling costs the same in any cluster.
_NUM_UNCACHED_SIDECARS = 8
_REFRESH_SECONDS_PER_SIDECAR = 0.125
_MEMBERS_PER_SLICE = 128
_ROLE_ORDER = (Role.PREFILL, Role.BOTH, Role.DECODE, Role.STORE, None)
_STORE_ROUTE = re.compile(r"#store\d+$")


def get_instance_name(node: str, control: str) -> str:
    """Return the name of the sidecar that hosts the pool ``node`` at the gRPC target ``control``."""
    return node.removesuffix(f".{control.partition('#')[2]}") if "#" in control else node


@dataclass(frozen=True, slots=True, eq=False)
class Pool:
    """A pool with its status, or with the error from requesting that."""

    node: str
    control: str
    status: NodeStatus | None = None
    error: KvferryError | None = None

    @property
    def worker(self) -> WorkerInfo | None:
        return self.status.info.worker if self.status else None

    @property
    def last_worker(self) -> WorkerInfo | None:
        """The worker whose blocks the pool caches, even if it has left."""
        return self.worker or (self.status.former_worker if self.status else None)

    @property
    def has_objects(self) -> bool:
        return self.status is not None and self.status.objects is not None


@dataclass(frozen=True, eq=False)
class Member:
    """An instance: the selected pools of one sidecar, and the engine's own cache if the router follows it."""

    name: str
    pools: Sequence[Pool]
    cache: EngineCache | None = None

    @cached_property
    def stores(self) -> list[Pool]:
        """The reachable pools that cache prefixes: one per pipeline stage, or one per rank if the ranks do not share it."""
        usable = [each for each in self.pools if each.status and each.status.pool.total and not each.status.engine_managed]
        if stores := [each for each in usable if _STORE_ROUTE.search(each.control)]:
            return [each for each in stores if each.worker] or stores  # An engine may have restarted with fewer ranks.
        return [each for each in usable if "#" not in each.control and self.cache is None]

    @cached_property
    def engines(self) -> list[slice]:
        """The part of :attr:`stores` that each data-parallel engine uses, or one for all if they share their pools.

        An engine's pools are consecutive, and the next engine starts with a pool that holds the same as the first.
        """
        kinds = [each.worker and (each.worker.fingerprint, each.worker.layout.tp_rank) for each in self.stores]
        starts = [index for index, kind in enumerate(kinds) if kind == kinds[0]] or [0]
        return [slice(start, end) for start, end in pairwise([*starts, len(kinds)])]

    @property
    def is_follower(self) -> bool:
        """Whether the sidecar has only further ranks of an engine that another sidecar announces."""
        return any(each.status and each.status.info.sidecar == each.node for each in self.pools)

    @property
    def is_reference(self) -> bool:
        """Whether it runs the reference engine, whose only prefix cache is its store."""
        engines = (each.status.info.engine for each in self.pools if each.status)
        return any(each.kind == REFERENCE for each in engines if each)

    @cached_property
    def worker(self) -> WorkerInfo | None:
        """The engine as its sidecar announces it, or else the worker of the first store."""
        engines = (each.status.info.engine for each in self.pools if each.status)
        return next((each.worker for each in engines if each), self.stores[0].last_worker if self.stores else None)

    @property
    def model(self) -> str:
        """The name under which the engine serves its model, or else the one that its sidecar announces."""
        served = "" if self.cache is None else next(iter(self.cache.models), "")
        return served or (self.worker.model if self.worker else "")

    @property
    def model_names(self) -> set[str]:
        """All names of its base model. Instances of one model may list them in different orders."""
        return {self.model, *(() if self.cache is None else self.cache.models)} - {""}

    @property
    def block_tokens(self) -> int:
        worker = (self.stores[0].worker if self.stores else None) or self.worker
        return worker.layout.block_tokens if worker else 0 if self.cache is None else self.cache.block_tokens

    @property
    def block_bytes(self) -> int:
        """The size of a cached block over all ranks."""
        return sum(each.worker.layout.block_bytes for each in self.stores[self.engines[0]] if each.worker)

    @property
    def error(self) -> KvferryError | None:
        return next((each.error for each in self.pools if each.error), None)


class Fleet:
    """The sidecars and engines that the control plane works on.

    Args:
        list_targets: Returns each pool's gRPC target by node name.
        list_caches: Returns the engines' own caches by instance name.
    """

    def __init__(
        self,
        channels: Channels,
        list_targets: Callable[[], Mapping[str, str]],
        tokenize: Tokenize,
        list_caches: Callable[[], Mapping[str, EngineCache]] = dict,
    ) -> None:
        self.channels = channels
        self.list_targets = list_targets
        self.tokenize = tokenize
        self.list_departed: Callable[[], Iterable[str]] = tuple
        """Returns the instances that have recently left without a drain."""
        self.list_unannounced: Callable[[], Iterable[str]] = tuple
        """Returns the engines without a known sidecar, for a command that has no ``list_caches`` to make them members."""
        self.fetch_weight_salts: Callable[[Collection[str]], Awaitable[Mapping[str, str]]] | None = None
        """Returns the salts of the given instances' current weights. A pool knows only the salt of its latest request."""
        self.erase_records: Callable[[int | None], Awaitable[str]] | None = None
        """Erases the routers' records of a tenant, or of all, and returns what is left. Only a router has it."""
        self.statuses: Memo[list[Pool]] = Memo(_MAX_POOLS)
        self._reader = StatusReader(channels)
        self._list_caches = list_caches

    def get_refresh_seconds(self, selector: str = "") -> float:
        """Return how long results about the selected instance, or the whole cluster, may be cached."""
        if selector:
            return 0.0
        num_sidecars = sum("#" not in control for control in self.list_targets().values())
        return max(0, num_sidecars - _NUM_UNCACHED_SIDECARS) * _REFRESH_SECONDS_PER_SIDECAR

    async def select(self, selector: str = "", *, fresh: bool = False) -> list[Member]:
        """Return the instance or pool that ``selector`` names, or all instances, prefill first. Raises NotFoundError."""
        targets = self.list_targets()
        max_age = 0 if fresh else self.get_refresh_seconds(selector)
        wanted = [each for each in targets.items() if not selector or selector in (each[0], get_instance_name(*each))]
        if not wanted and (shared := await self.find_shared_store(selector)):
            wanted = [(shared, targets[shared])] if shared in targets else []
        max_handoffs = count_handoffs_per_pool(len(wanted))

        async def read(sidecar: tuple[Target, ...]) -> list[Pool]:
            return await self.statuses.get(sidecar, max_age, partial(self._fetch_pools, sidecar, max_handoffs))

        pools = chain(*await gather_paced(read, group_by_sidecar(wanted)))
        if not (members := await self.group_in_slices(pools, selector)) and selector:
            raise NotFoundError(
                f"unknown node {selector!r}", why=f"known nodes: {', '.join(targets) or 'none'}", field="instance"
            )
        return members

    def group(self, pools: Iterable[Pool], selector: str = "") -> list[Member]:
        """Return the instances that ``pools`` and the engines' caches form, or the one that ``selector`` names."""
        return sorted(self._create_members(pools, selector), key=_order_by_role)

    async def group_in_slices(self, pools: Iterable[Pool], selector: str = "") -> list[Member]:
        """Work like :meth:`group`, but let other tasks run meanwhile."""
        by_role: list[list[Member]] = [[] for _ in _ROLE_ORDER]
        for number, member in enumerate(self._create_members(pools, selector), 1):
            by_role[_order_by_role(member)].append(member)
            if number % _MEMBERS_PER_SLICE == 0:
                await asyncio.sleep(0)
        return list(chain(*by_role))

    def _create_members(self, pools: Iterable[Pool], selector: str) -> Iterator[Member]:
        caches = self._list_caches()
        groups: dict[str, list[Pool]] = {name: [] for name in caches if selector in ("", name)}
        for pool in pools:
            groups.setdefault(selector or get_instance_name(pool.node, pool.control), []).append(pool)
        for name in sorted(groups, key=_order_naturally):
            yield Member(name, sorted(groups[name], key=lambda each: _order_naturally(each.node)), caches.get(name))

    async def _fetch_pools(self, targets: Sequence[Target], max_handoffs: int) -> list[Pool]:
        results = await self._reader.read_statuses(targets, max_handoffs, _CALL_SECONDS)
        return [
            Pool(*target, result) if isinstance(result, NodeStatus) else Pool(*target, error=result)
            for target, result in zip(targets, results, strict=True)
        ]

    async def find_shared_store(self, name: str) -> str | None:
        """Return the pool that serves the rank of ``INSTANCE.storeN``, for a rank that has no store pool of its own."""
        if not (parts := re.fullmatch(r"(.+)\.store([0-9]{1,4})", name)):
            return None
        targets = self.list_targets()
        instance = parts[1]
        rank = int(parts[2])
        earlier = (f"{instance}.store{first}" for first in reversed(range(rank)))
        shared = next((each for each in earlier if each in targets), None)
        return shared if shared and await self.has_pool(instance, targets[shared].partition("#")[0], f"rank{rank}") else None

    async def has_pool(self, instance: str, control: str, route: str) -> bool:
        """Return whether the sidecar at ``control`` has a pool named ``route``. Another pool may respond in its place."""
        pool = await self.fetch_pool(f"{instance}.{route}", rpc.with_route(control, route))
        return pool.status is not None and pool.status.info.address.node == pool.node

    async def call(self, pool: Pool, method: rpc.Rpc[Q, A], request: Q) -> A:
        seconds = _CALL_SECONDS
        if pool.status is not None and method.method in _SCANNING_METHODS:
            num_blocks = pool.status.pool.cached + (pool.status.disk.blocks if pool.status.disk else 0)
            seconds += num_blocks * _SCAN_SECONDS_PER_BLOCK
        return await rpc.call(self.channels.to(pool.control), method, request, seconds, pool.node)

    async def fetch_pool(self, node: str, control: str) -> Pool:
        try:
            status = await self.call(Pool(node, control), api.GET_STATUS, Empty())
        except KvferryError as error:
            return Pool(node, control, error=error)
        return Pool(node, control, status)


def list_pools(members: Iterable[Member]) -> list[tuple[Member, Pool]]:
    return [(member, pool) for member in members for pool in member.pools]


async def fan_out(
    members: Iterable[Member], work: Callable[[Member], Awaitable[A]]
) -> tuple[dict[Member, A], list[pb.InstanceFailure]]:
    """Run ``work`` concurrently for each reachable instance, and return the results and the failures."""

    async def attempt(member: Member) -> tuple[Member, A | KvferryError]:
        try:
            return member, member.error or await work(member)
        except KvferryError as error:
            return member, error

    results = dict[Member, A]()
    failures = []
    for member, result in await gather_paced(attempt, members):
        if isinstance(result, KvferryError):
            failures.append(pb.InstanceFailure(instance=member.name, error=redact(str(result))))
        else:
            results[member] = result
    return results, failures


def _order_by_role(member: Member) -> int:
    return _ROLE_ORDER.index(member.worker.role if member.worker else None)


@lru_cache(maxsize=1 << 14)
def _order_naturally(name: str) -> str:
    """Return a sort key that puts store2 before store10."""
    return re.sub("[0-9]+", lambda digits: digits[0].zfill(12), name)
