"""Pin, unpin, evict, migrate and drain. Each applies to all ranks of an instance, and reports its progress in an Operation."""

from __future__ import annotations

import asyncio
import math
import re
from collections.abc import Awaitable, Callable, Sequence
from contextlib import aclosing
from dataclasses import replace
from functools import partial

from kvferry.common.values import format_count
from kvferry.control import CopyProgress, CopyPrompt, Drain, DrainProgress, EvictPrompt, ListPrompts, PinPrompt
from kvferry.errors import ConfigError, InvalidRequestError, LayoutMismatchError, NotFoundError, PeerUnavailableError, Where
from kvferry.proto import admin_pb2 as pb
from kvferry.proto.codec import api, rpc
from kvferry.router.admin.control.batches import find_earlier_batches
from kvferry.router.admin.control.fleet import Fleet, Member, Pool, fan_out
from kvferry.router.admin.control.search import Match, find_prefix, parse_digits
from kvferry.stored import LocatedBlocks
from kvferry.types import NodeId, Pin

_DEFAULT_DRAIN_SECONDS = 60.0
# A node that has not reported completion this long after the drain timeout is considered hung.
_GRACE_SECONDS = 10.0
_LIST_HINT = "Run `kvferry blocks list` to see the cached prefixes."


async def pin(fleet: Fleet, request: pb.PinPrefixRequest, operation: pb.Operation) -> None:
    level = Pin.HARD if request.hard else Pin.SOFT
    await _change(fleet, request.prefix, operation, "pinned", partial(_set_pin, fleet, level))


async def unpin(fleet: Fleet, request: pb.UnpinPrefixRequest, operation: pb.Operation) -> None:
    await _change(fleet, request.prefix, operation, "unpinned", partial(_set_pin, fleet, None))


async def evict(fleet: Fleet, request: pb.EvictPrefixRequest, operation: pb.Operation) -> None:
    """Evict a prefix where it is fully cached, because a partial match belongs to a different prompt.

    An instance that keeps the prefix counts as failed, even if it has evicted some of the prefix's extensions.
    """
    if request.tier not in ("", "host", "object"):
        raise InvalidRequestError("tier: must be empty, host or object", field="tier")
    if request.tier == "object":
        await _evict_objects(fleet, request, operation)
        return
    keeps_disk = request.tier == "host"

    async def evict_on_rank(pool: Pool, key: str, located: LocatedBlocks) -> int:
        # Windows and other state can outlive their main KV. Stored blocks after a gap may be part of other prompts.
        has_gap = max(len(located.host_slots), len(located.disk_slots)) > located.num_cached
        missing = () if has_gap else located.keys[located.num_cached :]
        wanted = EvictPrompt(key, keep_disk=keeps_disk, keys=missing) if keeps_disk or missing else key
        num_evicted = await fleet.call(pool, api.EVICT_PROMPT, wanted)
        remaining, _ = await find_prefix(fleet, pb.PrefixQuery(key=key), pool.node)
        if any((each.num_in_memory if keeps_disk else each.num_cached) == each.num_blocks > 0 for each in remaining):
            evicted = format_count(num_evicted, "block")
            what = f"evicted only {evicted} of longer prefixes" if num_evicted else "no blocks were evicted"
            raise ConfigError(what, why="the prefix is in use or pinned", hint="Retry when its requests have finished.")
        return num_evicted

    await _change(fleet, request.prefix, operation, "evicted", evict_on_rank, whole=True)


async def migrate(fleet: Fleet, request: pb.MigratePrefixRequest, operation: pb.Operation) -> None:
    """Copy each pool's blocks to the same pool of the destination. After a failure, it keeps the blocks that have arrived.

    A move takes the prefix's pin along.
    """
    operation.destination = destination = request.destination
    if not destination:
        raise InvalidRequestError("destination: is required", field="destination")
    source = await _select_source(fleet, request)
    keys = _choose_keys(source, request.prefix, source.num_in_memory)
    stores = source.member.stores
    operation.instance = source.member.name
    operation.key = keys[0]
    operation.num_blocks = source.num_in_memory
    _require_all_ranks(source)
    targets = await _find_targets(fleet, source.member, destination)
    engine = source.best_engine
    progress = dict.fromkeys(stores[engine], CopyProgress(0, 0, 0))

    async def copy(pool: Pool, key: str, target: str, located: LocatedBlocks) -> None:
        earlier = await find_earlier_batches(fleet, pool, located, key)
        for last in (*(each.hex() for each in earlier), key):
            before = progress[pool]
            wanted = CopyPrompt(last, NodeId(target), operation.id)
            # The stream has no overall deadline, because the sidecar applies one to each step.
            async with aclosing(rpc.stream(fleet.channels.to(pool.control), api.COPY_PROMPT, wanted, None, pool.node)) as steps:
                async for step in steps:
                    progress[pool] = replace(step, stored=before.stored + step.stored, copied=before.copied + step.copied)
                    operation.num_blocks = source.num_in_memory if earlier else step.blocks
                    operation.num_blocks_done = min(each.stored for each in progress.values())
                    operation.num_blocks_copied = max(each.copied for each in progress.values())
                    operation.summary = (
                        f"{destination} now has {format_count(operation.num_blocks_done, 'block')} of the prefix; "
                        f"{operation.num_blocks_copied} copied from {operation.instance}"
                    )

    async def require_movable() -> Pin | None:
        pins = [await _require_movable(fleet, stores[each.start], keys[each.start]) for each in source.member.engines]
        return Pin.HARD if Pin.HARD in pins else next(filter(None, pins), None)

    if request.move and await require_movable():
        await _find_pinnable_stores(fleet, destination)
    copies = map(copy, stores[engine], keys[engine], targets[engine], source.ranks[engine])
    for error in await asyncio.gather(*copies, return_exceptions=True):
        if error is not None:
            raise error
    if request.move:
        if level := await require_movable():  # A request may have extended the prefix during the copy.
            await _move_pin(fleet, level, source, keys, destination)
        evictions = (fleet.call(pool, api.EVICT_PROMPT, key) for pool, key in zip(stores, keys, strict=True))
        operation.num_blocks_evicted = max(await asyncio.gather(*evictions))
        operation.summary += f", {operation.num_blocks_evicted} evicted there"


async def drain(fleet: Fleet, request: pb.DrainInstanceRequest, operation: pb.Operation) -> None:
    name = request.instance
    targets = fleet.list_targets()
    seconds = request.timeout_seconds if request.HasField("timeout_seconds") else _DEFAULT_DRAIN_SECONDS
    if not 0 <= seconds < math.inf:
        raise InvalidRequestError("timeout_seconds: must be a finite number of at least 0", field="timeout_seconds")
    if name not in targets and name.lower().startswith(("http://", "https://")):
        hint = (
            "Give the name of the engine's sidecar, which needs --directory. If it has none, remove the engine from the "
            "routers' --prefill or --decode, and stop it once its requests have finished."
        )
        raise NotFoundError("only a sidecar can be drained, not an engine's URL", hint=hint, field="instance")
    if name not in targets and (name := await fleet.find_shared_store(name) or name) not in targets:
        raise NotFoundError(f"unknown node {name!r}", why=f"known nodes: {', '.join(targets) or 'none'}", field="instance")
    steps = rpc.stream(fleet.channels.to(targets[name]), api.DRAIN, Drain(seconds), seconds + _GRACE_SECONDS, name)
    async with aclosing(steps):
        async for progress in steps:
            operation.num_requests = progress.holders
            operation.num_blocks_done = progress.handed_over
            operation.destination = str(progress.successor or "")
            operation.detail = progress.why
            operation.error = progress.error
            operation.summary = f"{name} {_format_drain(progress)}"
            if progress.done:
                return
    raise PeerUnavailableError("the node exited before the drain finished", where=Where(peer=name))


async def _set_pin(fleet: Fleet, level: Pin | None, pool: Pool, key: str, located: LocatedBlocks) -> int:
    earlier = await find_earlier_batches(fleet, pool, located, key)
    return await fleet.call(pool, api.PIN_PROMPT, PinPrompt(key, level, earlier))


async def _evict_objects(fleet: Fleet, request: pb.EvictPrefixRequest, operation: pb.Operation) -> None:
    matches, failures = await find_prefix(fleet, request.prefix, request.instance)
    for match in matches:
        for pool, located in (*zip(match.member.stores, match.ranks, strict=True), *match.other_versions):
            if located.num_in_objects or (located.keys and pool.has_objects):  # The count omits windows and other state.
                operation.num_blocks += await fleet.call(pool, api.EVICT_PROMPT, EvictPrompt(object_keys=located.keys))
    operation.error = "; ".join(f"{each.instance}: {each.error}" for each in failures)
    if not (operation.num_blocks or failures):
        raise NotFoundError("no blocks were evicted", why="the object store does not have the prefix")
    operation.num_blocks_done = operation.num_blocks
    operation.summary = f"{format_count(operation.num_blocks, 'block')} deleted from the object store"


async def _change(
    fleet: Fleet,
    query: pb.PrefixQuery,
    operation: pb.Operation,
    done: str,
    call: Callable[[Pool, str, LocatedBlocks], Awaitable[int]],
    *,
    whole: bool = False,
) -> None:
    """Apply ``call`` on every rank to the longest match in memory or, with ``whole`` or a key, to the exact prefix."""
    found, unreachable = await find_prefix(fleet, query, operation.instance)
    matches = {each.member: each for each in found if each.ranks}
    refusals: list[ConfigError] = []

    async def apply(member: Member) -> int:
        match = matches[member]
        keys = _choose_keys(match, query, match.num_blocks if whole or query.key else match.num_in_memory)
        _require_all_ranks(match)
        try:
            ranks = zip(member.stores, keys, match.ranks, strict=True)
            counts = await asyncio.gather(*(call(pool, key, located) for pool, key, located in ranks if key))
            for pool, located in match.other_versions:
                if whole and located.num_cached == len(located.keys):
                    counts.append(await call(pool, located.keys[-1].hex(), located))
                elif done == "unpinned" and located.num_in_memory:
                    counts.append(await call(pool, located.keys[located.num_in_memory - 1].hex(), located))
        except ConfigError as error:
            refusals.append(error)
            raise
        if any(counts):
            operation.key = keys[0]
        return max(counts, default=0)

    changed, failures = await fan_out(matches, apply)
    operation.results.extend(pb.InstanceResult(instance=member.name, num_blocks=count) for member, count in changed.items())
    operation.results.extend(pb.InstanceResult(instance=each.instance, error=each.error) for each in (*failures, *unreachable))
    operation.num_blocks = operation.num_blocks_done = sum(changed.values())
    operation.error = "; ".join(f"{each.instance}: {each.error}" for each in operation.results if each.error)
    if names := [member.name for member, count in changed.items() if count]:
        operation.summary = f"{format_count(operation.num_blocks, 'block')} {done} on {', '.join(names)}"
    elif refusals and len(refusals) == len(failures) + len(unreachable):
        raise refusals[0]
    elif not operation.error:
        if any(each.num_cached == each.num_blocks > 0 for each in found):
            why = {"evicted": "in use or pinned", "pinned": "only on disk", "unpinned": "not pinned"}[done]
            hint = "Send the prompt once to restore it to memory, and then pin it." if done == "pinned" else ""
            raise ConfigError(f"no blocks were {done}", why=f"the prefix is {why}", hint=hint)
        raise NotFoundError(f"no blocks were {done}", why="no selected sidecar has the prefix cached", hint=_LIST_HINT)


def _choose_keys(match: Match, query: pb.PrefixQuery, num_blocks: int) -> list[str]:
    """Return each rank's key. The query's own key stands in where the chain is unknown, as for a block without its ancestors."""
    return [key or (query.key and parse_digits(query.key)) for key in match.get_keys(num_blocks)]


def _require_all_ranks(match: Match) -> None:
    if match.num_cached and len({bool(each.keys) for each in match.ranks}) > 1:
        raise ConfigError(
            f"the key does not identify the prefix on every rank of {match.member.name}",
            why="each rank has its own keys, which are linked when a request uses the prefix there",
            hint="Give the text or token IDs instead, or select one block pool.",
        )


async def _select_source(fleet: Fleet, request: pb.MigratePrefixRequest) -> Match:
    """Select the instance, other than the destination, that has the longest match in memory. A key must match in full."""
    matches, _ = await find_prefix(fleet, request.prefix, request.instance)
    others = [each for each in matches if each.num_in_memory and each.member.name != request.destination]
    if not (others := [each for each in others if not request.prefix.key or each.num_in_memory == each.num_blocks]):
        why = f"no reachable node other than {request.destination} has it cached in memory"
        raise NotFoundError("the prefix cannot be copied", why=why, hint=_LIST_HINT)
    return max(others, key=lambda each: each.num_in_memory)


async def _find_targets(fleet: Fleet, source: Member, destination: str) -> list[str]:
    """Return the destination's node for each store pool of the source."""
    try:
        [member] = await fleet.select(destination)
    except NotFoundError:  # With --daemon, only the source may know it, from the directory.
        routes = [pool.control.partition("#")[2] for pool in source.stores]
        instance = re.sub(r"\.store[0-9]+$", "", destination)
        return [f"{instance}.{route}" if route else destination for route in routes]
    if member.error:
        raise member.error
    if not member.stores:
        if why := next(filter(None, (each.status.info.store_error for each in member.pools if each.status)), None):
            raise ConfigError(f"{destination} cannot use its KV store", why=why)
        raise ConfigError(f"{destination} has no KV store", hint="Start its sidecar with --store-bytes, and attach an engine.")
    if len(member.stores) != len(source.stores):
        why = f"it has {len(member.stores)} store pools, and {source.name} has {len(source.stores)}"
        raise LayoutMismatchError(f"{destination} cannot use these blocks", why=why)
    return [pool.node for pool in member.stores]


async def _require_movable(fleet: Fleet, pool: Pool, key: str) -> Pin | None:
    """Return the prefix's pin. Raises ConfigError if longer prefixes extend it: a move would evict them without copying them."""
    listed = await fleet.call(pool, api.LIST_PROMPTS, ListPrompts(key, 1, disk=True))
    if listed.total > 1 or not all(each.key.hex().startswith(key) for each in listed.prompts):
        raise ConfigError(
            "the prefix cannot be moved",
            why=f"{pool.node} would also evict the longer prefixes that extend it ({listed.total})",
            hint="Copy it instead, or move one of the keys that `kvferry blocks find KEY` lists.",
        )
    return listed.prompts[0].pin if listed.prompts else None


async def _find_pinnable_stores(fleet: Fleet, destination: str) -> list[Pool]:
    """Return the store pools of a move's destination. Raises ConfigError if only the source knows its address."""
    try:
        [member] = await fleet.select(destination)
    except NotFoundError:
        why = f"it is pinned, and the address of {destination} is unknown"
        raise ConfigError("the prefix cannot be moved", why=why, hint="Give a --daemon for the destination too.") from None
    if member.error:
        raise member.error
    return member.stores


async def _move_pin(fleet: Fleet, level: Pin, source: Match, keys: Sequence[str], destination: str) -> None:
    """Pin a prefix that has been copied on all ranks of the destination, and only then unpin it at the source."""
    ranks = list(zip(source.member.stores, keys, source.ranks, strict=True))
    targets = await _find_pinnable_stores(fleet, destination)
    engine = source.best_engine
    for (pool, key, located), target in zip(ranks[engine], targets[engine], strict=True):
        earlier = await find_earlier_batches(fleet, pool, located, key)
        if not await fleet.call(target, api.PIN_PROMPT, PinPrompt(key, level, earlier)):
            raise ConfigError("the prefix cannot be moved", why=f"{target.node} has evicted the copy", hint="Retry.")
    for pool, key, located in ranks:
        if key:
            await _set_pin(fleet, None, pool, key, located)


def _format_drain(progress: DrainProgress) -> str:
    running = format_count(progress.holders, "request")
    stored = f"{format_count(progress.handed_over, 'cached block')} migrated" + (
        f" to {progress.successor}" if progress.successor else ""
    )
    if not progress.done:
        return f"is draining: {running} in flight, {stored}"
    return f"has drained{f', aborting {running}' if progress.holders else ''}: {stored}" + f" ({progress.why})" * bool(
        progress.why
    )
