"""Finds a prefix on every rank of every instance, given its text, token IDs, key or request ID."""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache

from kvferry.common.prefixes.lookahead_keys import join_salt, shift_prompt, split_salt
from kvferry.common.prefixes.prefix_hashes import hash_blocks
from kvferry.common.protocol.client_salts import is_client_salt, make_client_salt
from kvferry.errors import InvalidRequestError, KvferryError, UnknownModelError
from kvferry.keys import NAMED_SALT, BlockKey, Fingerprint, Namespace, block_keys, hash_names, is_derived
from kvferry.kvstore.directory.placements import Replica, replicas
from kvferry.kvstore.pool.block_map import merge_slots
from kvferry.node import NodeInfo, WorkerInfo
from kvferry.proto import admin_pb2 as pb
from kvferry.proto.codec import api, rpc
from kvferry.router.admin.control.fleet import Fleet, Member, Pool, fan_out, get_instance_name
from kvferry.router.admin.control.sglang_pages import name_pages
from kvferry.router.admin.control.tokenizing import tokenize
from kvferry.router.api.tenants import Tenant
from kvferry.stored import LocateBlocks, LocatedBlocks
from kvferry.types import Role

_CALL_SECONDS = 5.0
_Failures = list[pb.InstanceFailure]


@dataclass(slots=True)
class Match:
    """What one instance has of a prefix. ``ranks`` parallels its stores, and has no keys where they are unknown.

    ``other_versions`` has a pool's further copies of the prefix or its start, which clients stored under other weight versions,
    or engines with another lookahead or their previous weights.
    """

    member: Member
    ranks: list[LocatedBlocks]
    num_blocks: int = 0
    engine_slots: list[int] = field(default_factory=list)
    other_versions: list[tuple[Pool, LocatedBlocks]] = field(default_factory=list)

    @property
    def num_cached(self) -> int:
        """The length of the prefix that all ranks of one engine have, as far as their keys are known."""
        return max(_count_common(self.ranks[each])[1] for each in self.member.engines)

    @property
    def num_in_memory(self) -> int:
        return _count_common(self.ranks[self.best_engine])[0]

    @property
    def best_engine(self) -> slice:
        """The ranks of the data-parallel engine with the longest match in memory, or else in any tier."""
        counts = [_count_common(self.ranks[each]) for each in self.member.engines]
        return self.member.engines[counts.index(max(counts))]

    def get_keys(self, num_blocks: int) -> list[str]:
        """Return each rank's key for the first ``num_blocks`` blocks, or "" where it is unknown."""
        return [each.keys[num_blocks - 1].hex() if 0 < num_blocks <= len(each.keys) else "" for each in self.ranks]


def _count_common(ranks: Sequence[LocatedBlocks]) -> tuple[int, int]:
    """Return the number of blocks that all ranks with known keys have in memory, and in any tier."""
    known = [each for each in ranks if each.keys or each.num_cached]
    return min((each.num_in_memory for each in known), default=0), min((each.num_cached for each in known), default=0)


def parse_digits(key: str) -> str:
    """Normalize a key as a user typed it. Raises InvalidRequestError."""
    if not (digits := re.fullmatch("(?:0x)?([0-9a-f]{8,32})", key.strip().lower())):
        raise InvalidRequestError("key: must be 8 to 32 hex digits", field="key")
    return digits[1]


async def locate_prefix(fleet: Fleet, request: pb.LocatePrefixRequest) -> pb.LocatePrefixResponse:
    found, failures = await find_prefix(fleet, request.prefix, request.instance, fresh=False)
    matches = [_describe(each) for each in found]
    best = max(matches, key=lambda each: each.num_cached_blocks * max(each.block_tokens, 1), default=pb.PrefixMatch())
    return pb.LocatePrefixResponse(matches=matches, key=best.key, failures=failures)


async def find_prefix(fleet: Fleet, query: pb.PrefixQuery, selector: str, *, fresh: bool = True) -> tuple[list[Match], _Failures]:
    """Search the selected instances. Unless ``fresh``, their statuses may come from the cache.

    Raises:
        InvalidRequestError: The query is malformed, or needs a model.
        UserError: The instance or the model is unknown.
    """
    if sum(map(bool, (query.text, query.token_ids, query.key, query.request_id.strip()))) != 1:
        raise InvalidRequestError("prefix: set exactly one of text, token_ids, key and request_id", field="prefix")
    wanted = LocateBlocks(key=query.key and parse_digits(query.key), request=query.request_id.strip())
    members = await fleet.select(selector, fresh=fresh)
    if not fresh and any(map(_has_named_salt, members)):  # A cached status may be from before a weight update.
        members = await fleet.select(selector, fresh=True)
    return await (_find_by_name(fleet, members, wanted) if wanted.key or wanted.request else _find_tokens(fleet, members, query))


async def find_replicas(nodes: Sequence[NodeInfo], key: str) -> tuple[Replica, ...]:
    """Return the reachable pools that have the whole prefix. The directory itself cannot expand an abbreviated last key."""
    wanted = LocateBlocks(key=parse_digits(key))

    async def count_blocks(node: NodeInfo) -> int:
        async with rpc.connect(node.control) as channel:
            try:
                return (await rpc.call(channel, api.LOCATE_BLOCKS, wanted, _CALL_SECONDS, str(node.address))).num_cached
            except InvalidRequestError:  # The digits are ambiguous.
                raise
            except KvferryError:
                return 0

    counts = await asyncio.gather(*map(count_blocks, nodes))
    return replicas((node.address, count) for node, count in zip(nodes, counts, strict=True) if count)


async def _find_tokens(fleet: Fleet, members: Sequence[Member], query: pb.PrefixQuery) -> tuple[list[Match], _Failures]:
    model = _select_model(query.model, members)
    tenant = Tenant.parse((), query.tenant, query.cache_salt or None)
    tokens = tuple(query.token_ids or await tokenize(fleet, members, model, query))
    models = {each.model for each in members if model in each.model_names}
    serving = [each for each in members if each.error or (each.model in models and (each.stores or each.cache is not None))]
    weight_salts = await _fetch_weight_salts(fleet, serving)
    withdrawal_salts = Counter(each.cache.withdrawal_salt for each in serving if each.cache is not None)
    withdrawal_salt = max(filter(None, withdrawal_salts), key=withdrawal_salts.__getitem__, default="")

    def get_namespace(*, as_salt: bool) -> Namespace:
        if is_derived(tenant.name) and not tenant.salt:  # It was copied from a listing.
            return Namespace(tenant.name)
        return Namespace(tenant.vllm_salt) if as_salt else tenant.namespace

    @cache
    def compute_keys(
        namespace: Namespace, fingerprint: Fingerprint, size: int, salt: str, lookahead: int
    ) -> asyncio.Task[list[BlockKey]]:
        if _is_named(salt):
            names = name_pages(tokens, size, namespace, has_lookahead=bool(lookahead), withdrawal_salt=withdrawal_salt)
            return asyncio.create_task(asyncio.to_thread(hash_names, salt, names))
        shifted = shift_prompt(tokens, [salt.encode()] if salt else [], lookahead)
        return asyncio.create_task(asyncio.to_thread(block_keys, namespace, fingerprint, size, *shifted))

    @cache
    def compute_hashes(size: int) -> list[int]:
        return hash_blocks(tuple(filter(None, [get_namespace(as_salt=True)])), tokens, size)

    other_versions: list[tuple[Pool, LocatedBlocks]] = []

    async def search_salts(member: Member, pool: Pool, worker: WorkerInfo, salts: Sequence[str]) -> list[LocatedBlocks]:
        found = []
        for salt, lookahead in _list_key_spaces(salts):
            namespace = get_namespace(as_salt=not (member.is_reference or is_client_salt(salt)))
            keys = await compute_keys(namespace, worker.fingerprint, worker.layout.block_tokens, salt, lookahead)
            if keys or not lookahead:
                found.append(await _locate(fleet, pool, LocateBlocks(tuple(keys))))
        return found

    async def search_rank(member: Member, pool: Pool) -> LocatedBlocks:
        if pool.status is None or (worker := pool.last_worker) is None:
            return LocatedBlocks()
        latest_salt = pool.status.key_salt
        current_salt = _update_salt(latest_salt, weight_salts.get(get_instance_name(pool.node, pool.control)))
        # SGLang announces the salt of its new weights to its pools, which list it among their clients' salts.
        current_salt = next(filter(_is_named, pool.status.client_salts), current_salt)
        salts = [current_salt, *pool.status.client_salts]
        if worker.role is Role.STORE and not worker.context:  # After a restart, no client may have reported its salt yet.
            salts.append(make_client_salt(worker.layout, ""))
        found = await search_salts(member, pool, worker, salts)
        best = max(found, key=_rank_match)
        if current_salt != latest_salt:  # The previous weights' blocks are no match, but can still be unpinned and evicted.
            found += await search_salts(member, pool, worker, [latest_salt])
        other_versions.extend((pool, each) for each in found if each is not best and _has_blocks(each))
        return best

    async def search(member: Member) -> Match:
        ranks = await asyncio.gather(*(search_rank(member, pool) for pool in member.stores))
        slots = member.cache.find_slots(compute_hashes(member.cache.block_tokens)) if member.cache else []
        others = [(pool, located) for pool, located in other_versions if pool in member.stores]
        num_blocks = member.block_tokens and len(tokens) // member.block_tokens
        num_keys = min((len(each.keys) for each in ranks if _has_blocks(each)), default=num_blocks)
        return Match(member, ranks, min(num_blocks, num_keys), slots, others)

    matches, failures = await fan_out(serving, search)
    return list(matches.values()), failures


async def _fetch_weight_salts(fleet: Fleet, members: Sequence[Member]) -> Mapping[str, str]:
    if fleet.fetch_weight_salts is None:
        return {}
    stores = [each.stores[0] for each in members if each.stores]
    return await fleet.fetch_weight_salts({get_instance_name(pool.node, pool.control) for pool in stores})


def _update_salt(latest_salt: str, weight_salt: str | None) -> str:
    """Return the salt of a pool's next request, given that of its latest request and that of the engine's weights, if known."""
    if weight_salt is None or is_client_salt(latest_salt):
        return latest_salt
    _, lookahead = split_salt(latest_salt)
    return join_salt(weight_salt, lookahead)


def _has_blocks(located: LocatedBlocks) -> bool:
    return bool(located.num_cached or located.num_in_objects or located.host_slots or located.disk_slots)


def _rank_match(located: LocatedBlocks) -> tuple[bool, int, int, bool]:
    """A lookahead can cost a prompt its last key, so matches are compared by what they lack."""
    num_missing = len(located.keys) - located.num_cached if located.num_cached else 0
    return bool(located.num_cached), -num_missing, located.num_in_objects, _has_blocks(located)


def _is_named(salt: str) -> bool:
    return bool(re.fullmatch(NAMED_SALT + "[0-9a-f]{64}", salt))


def _has_named_salt(member: Member) -> bool:
    return any(pool.status and _is_named(pool.status.key_salt) for pool in member.stores)


def _list_key_spaces(announced: Sequence[str]) -> list[tuple[str, int]]:
    """Return each salt and lookahead under which a pool may have a prompt, starting with those that its engine uses."""
    spaces = []
    for salt, lookahead in map(split_salt, announced):
        spaces.append((salt, lookahead))
        spaces.append((salt, 0))  # A store may hold blocks from releases that ignored vLLM's lookahead.
        if _is_named(salt) or not salt:  # SGLang announces none, and vLLM only with its first request.
            spaces.append((salt, 1))
    return list(dict.fromkeys(spaces))


async def _find_by_name(fleet: Fleet, members: Sequence[Member], wanted: LocateBlocks) -> tuple[list[Match], _Failures]:
    """Get the key chains from the pools that know the key or request, then look for parts of them on all other pools."""
    chains: dict[object, tuple[BlockKey, ...]] = {}

    def get_kind(pool: Pool) -> object:
        return (pool.worker.fingerprint, pool.worker.layout.block_tokens) if pool.worker else pool

    async def resolve(member: Member) -> list[LocatedBlocks]:
        ranks: list[LocatedBlocks] = []
        for engine in member.engines:
            for rank, pool in enumerate(member.stores[engine]):
                linked = ranks[engine.start].rank_keys[rank - 1 :] if rank and wanted.key else ()
                ranks.append(await _locate(fleet, pool, LocateBlocks(key=linked[0].hex()) if linked else wanted))
                chains[get_kind(pool)] = max(chains.get(get_kind(pool), ()), ranks[-1].keys, key=len)
        return ranks

    async def complete(member: Member) -> Match:
        ranks = resolved[member]
        for rank, pool in enumerate(member.stores):
            if len(chain := chains[get_kind(pool)]) > len(ranks[rank].keys):
                ranks[rank] = await _locate(fleet, pool, LocateBlocks(chain))
        return Match(member, ranks, max((len(each.keys) or each.num_cached for each in ranks), default=0))

    resolved, failures = await fan_out([each for each in members if each.error or each.stores or each.cache is not None], resolve)
    completed, more_failures = await fan_out(resolved, complete)
    matches = list(completed.values())
    _find_in_engines(matches)
    return matches, failures + more_failures


def _find_in_engines(matches: Sequence[Match]) -> None:
    """Fill in the engine slots. This needs one engine that still caches the blocks that it has stored."""
    hashes = list[int]()
    names = set[str]()
    for match in matches:
        if (engine := match.member.cache) and match.ranks:
            known = engine.translate_prefix(match.ranks[0].engine_hashes)
            if len(known) > len(hashes):
                hashes = known
                names = match.member.model_names
    for match in matches:
        if match.member.cache and match.member.model_names & names:
            match.engine_slots = match.member.cache.find_slots(hashes)


async def _locate(fleet: Fleet, pool: Pool, wanted: LocateBlocks) -> LocatedBlocks:
    found = await fleet.call(pool, api.LOCATE_BLOCKS, wanted)
    return replace(found, keys=wanted.keys or found.keys)


def _select_model(name: str, members: Sequence[Member]) -> str:
    served = {each.model for each in members} - {""}
    name = name or min(served.intersection(*(each.model_names for each in members if each.model)), default="")
    if any(name in each.model_names for each in members):
        return name
    why = f"served models: {', '.join(sorted(served)) or 'none'}"
    hint = "Select one with --model or the model field." if served else "Retry when an instance is ready."
    if name:
        raise UnknownModelError(f"unknown model {name!r}", why=why, hint=hint, field="model")
    raise InvalidRequestError("cannot determine which model to use", why=why, hint=hint, field="model")


def _describe(match: Match) -> pb.PrefixMatch:
    index = match.best_engine.start
    first = match.ranks[index] if match.ranks else LocatedBlocks()
    described = pb.PrefixMatch(
        instance=match.member.name,
        num_blocks=match.num_blocks,
        num_cached_blocks=match.num_cached,
        block_tokens=match.member.block_tokens,
        key=next(iter(match.get_keys(match.num_cached)), ""),
        pin=first.pin.value if first.pin else "",
    )
    for tier, slots in (("engine", match.engine_slots), ("host", first.host_slots), ("disk", first.disk_slots)):
        if slots:
            mapped = slots if tier == "engine" or not index else ()  # The block map shows only the first pool.
            ranges = [pb.SlotRange(start=each.start, end=each.stop) for each in merge_slots(mapped)]
            described.tiers.add(tier=tier, num_blocks=len(slots), ranges=ranges)
    if first.num_in_objects:
        described.tiers.add(tier="object", num_blocks=first.num_in_objects)
    return described
