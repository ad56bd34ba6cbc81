"""The block map and the prefix table. Sidecars aggregate and sort, so the cost here does not depend on the number of blocks."""

from __future__ import annotations

import asyncio
import heapq
import time
from collections.abc import Iterable, Mapping
from functools import partial

from kvferry.control import ListPrompts
from kvferry.errors import InvalidRequestError
from kvferry.keys import BlockKey, Namespace, get_tenant
from kvferry.kvstore.pool.block_map import DEFAULT_CELLS, MAX_CELLS
from kvferry.kvstore.pool.key_map import create_key_map
from kvferry.proto import admin_pb2 as pb
from kvferry.proto.codec import api
from kvferry.proto.codec.derive import get_fields
from kvferry.router.admin.control.fleet import Fleet, Member, fan_out
from kvferry.router.admin.control.paging import parse_page, take_page
from kvferry.router.admin.control.search import parse_digits
from kvferry.stored import MapBlocks, StoredPrompt, StoredPrompts, TierMap

_MAX_TOTAL_CELLS = 1 << 16
_ROWS_PER_SLICE = 2048


async def get_block_map(fleet: Fleet, request: pb.GetBlockMapRequest) -> pb.GetBlockMapResponse:
    if request.tier not in ("", "engine", "host", "disk", "object"):
        raise InvalidRequestError("tier: must be engine, host, disk or object", field="tier")
    if 0 < request.end <= request.start:
        raise InvalidRequestError("end: must be greater than start", field="end")
    members = await fleet.select(request.instance)
    statuses = [each.stores[0].status for each in members if each.stores]
    num_maps = sum(each.cache is not None for each in members) + sum(2 if each and each.disk else 1 for each in statuses)
    max_cells = max(1, min(request.max_cells or DEFAULT_CELLS, MAX_CELLS, _MAX_TOTAL_CELLS // max(num_maps, 1)))
    wanted = MapBlocks(request.tier, request.start, request.end, max_cells, with_keys=bool(request.instance))
    drawing = asyncio.Lock()

    async def fetch(member: Member) -> tuple[TierMap, ...]:
        maps = await fleet.call(member.stores[0], api.MAP_BLOCKS, wanted) if member.stores else ()
        if member.cache is None or request.tier not in ("", "engine"):
            return maps
        async with drawing:  # A map takes a millisecond or two, so requests run between any two.
            await asyncio.sleep(0)
            return member.cache.build_map(wanted, time.monotonic()), *maps

    found, failures = await fan_out(members, fetch)
    maps = [pb.BlockMap(instance=member.name, **get_fields(each)) for member, tiers in found.items() for each in tiers]
    return pb.GetBlockMapResponse(maps=maps, failures=failures)


async def list_prefixes(fleet: Fleet, request: pb.ListPrefixesRequest) -> pb.ListPrefixesResponse:
    """Merge the first entries of every instance. A prefix ranks as its best replica does."""
    order = request.order_by or "recent"
    if order not in ("recent", "size", "hits"):
        raise InvalidRequestError("order_by: must be recent, size or hits", field="order_by")
    wanted = ListPrompts(
        key=request.key and parse_digits(request.key),
        most=parse_page(request).stop + 1,
        disk=True,
        order=order,
        tenant=get_tenant(Namespace(request.tenant)) if request.HasField("tenant") else None,
        pinned_only=request.pinned_only,
        shared=not request.leaves_only,
    )
    members = [each for each in await fleet.select(request.instance) if each.error or each.stores]
    listed, failures = await fan_out(members, lambda each: fleet.call(each.stores[0], api.LIST_PROMPTS, wanted))
    response = pb.ListPrefixesResponse(failures=failures)
    keys = tuple(take_page(await _merge(listed.values(), order), request, response))
    response.total_size += sum(each.total - len(each.prompts) for each in listed.values())
    replicas: dict[BlockKey, dict[Member, StoredPrompt]] = {key: {} for key in keys}
    await _add_replicas(replicas, listed)
    if keys and len(listed) > 1:  # Another instance may have a prefix further down its list, or inside a longer one.
        exact = ListPrompts("", len(keys), disk=True, keys=keys)
        found, _ = await fan_out(listed, lambda each: fleet.call(each.stores[0], api.LIST_PROMPTS, exact))
        await _add_replicas(replicas, found)
    response.prefixes.extend(map(_describe_prefix, replicas.values()))
    return response


async def _merge(listings: Iterable[StoredPrompts], order: str) -> list[BlockKey]:
    """Return the distinct keys of all listings, best first. A hundred instances list many, so other tasks run meanwhile."""
    rank = partial(_rank, order=order)
    ranked = []
    for listing in listings:
        ranked.append(sorted(listing.prompts, key=rank))
        await asyncio.sleep(0)
    seen = create_key_map()
    keys = []
    for count, prompt in enumerate(heapq.merge(*ranked, key=rank), 1):
        if prompt.key not in seen:
            seen.put(prompt.key)
            keys.append(prompt.key)
        if count % _ROWS_PER_SLICE == 0:
            await asyncio.sleep(0)
    return keys


def _rank(prompt: StoredPrompt, order: str) -> tuple[int, bool, float]:
    score = prompt.blocks if order == "size" else prompt.hits if order == "hits" else 0
    return -score, prompt.on_disk, prompt.idle_seconds or 0.0


async def _add_replicas(replicas: Mapping[BlockKey, dict[Member, StoredPrompt]], listed: Mapping[Member, StoredPrompts]) -> None:
    for member, listing in listed.items():
        for prompt in listing.prompts:
            if prompt.key in replicas:
                replicas[prompt.key][member] = prompt
        await asyncio.sleep(0)


def _describe_prefix(replicas: Mapping[Member, StoredPrompt]) -> pb.Prefix:
    member = max(replicas, key=lambda each: each.worker is not None)
    prompts = replicas.values()
    latest = min(prompts, key=lambda each: _rank(each, "recent"))
    pins = {each.pin.value for each in prompts if each.pin}
    return pb.Prefix(
        key=latest.key.hex(),
        model=member.model,
        tenant=max((each.namespace for each in prompts if not each.on_disk), default=None),  # Unused replicas may lack it.
        num_blocks=latest.blocks,
        num_tokens=latest.blocks * member.block_tokens,
        size_bytes=latest.blocks * member.block_bytes,
        num_hits=min(sum(each.hits for each in prompts), 2**32 - 1),
        pin="hard" if "hard" in pins else "soft" if pins else "",
        idle_seconds=latest.idle_seconds,
        num_branches=max(each.branches for each in prompts),
        replicas=[
            pb.PrefixReplica(
                instance=holder.name, tier="disk" if each.on_disk else "host", pin=each.pin.value if each.pin else ""
            )
            for holder, each in replicas.items()
        ],
    )
