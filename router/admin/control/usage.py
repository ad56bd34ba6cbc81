"""Views of the sidecars' statuses: block counts, holds and tenants."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from kvferry.common.redact import redact
from kvferry.keys import namespace_label
from kvferry.node import Holding
from kvferry.proto import admin_pb2 as pb
from kvferry.proto.codec.derive import get_fields
from kvferry.router.admin.control.fleet import Fleet, Member, Pool, list_pools
from kvferry.router.admin.control.paging import take_page
from kvferry.types import PoolCounts, request_of

_ENGINE_NOTES = {
    True: "Positions are not the engine's block IDs, and age counts from when the latest block nearby was stored. "
    "If the engine has only KV events, blocks from before the router started are missing.",
    False: "Run the engine with kvferry's feature cache_feed, or with --kv-events-config. The router needs a --placement "
    "other than load, and for an engine with an API key, --engine-api-key-file.",
}


async def list_instances(fleet: Fleet, request: pb.ListInstancesRequest) -> pb.ListInstancesResponse:
    response = pb.ListInstancesResponse()
    response.instances.extend(map(describe_member, take_page(await fleet.select(request.instance), request, response)))
    return response


def describe_member(member: Member) -> pb.Instance:
    """Describe an instance as far as its sidecar knows it. The router adds the engine's health and load."""
    statuses = [each.status for each in member.pools if each.status]
    engine = next((each.info.engine for each in statuses if each.info.engine), None)
    if member.error:
        state = "unreachable"
        cause = redact(str(member.error))
    elif any(each.info.draining for each in statuses):
        state = "draining"
        cause = ""
    elif statuses and not any(each.info.worker or each.engine_managed for each in statuses):
        state = "no_engine"
        cause = "no engine is attached to the sidecar"
    else:
        state = "ready"
        cause = ""
    return pb.Instance(
        name=member.name,
        role=member.worker.role.value if member.worker else "",
        engine=engine.kind if engine else "",
        nvlink_domain=engine.worker.nvlink_domain if engine else "",
        device_path=engine.worker.device_path if engine else "",
        model=member.model,
        state=state,
        cause=cause,
        num_ranks=engine.tp_size if engine else max(len(member.stores), sum(each.engine_managed for each in statuses)),
        block_tokens=member.block_tokens,
        block_bytes=member.block_bytes,
        tiers=_describe_tiers(member),
        pools=[
            pb.PoolUsage(
                node=each.node,
                control=each.control,
                counts=_describe_counts(each.status.pool) if each.status else None,
                error=redact(str(each.error)) if each.error else "",
                num_disk_blocks=each.status.disk.blocks if each.status and each.status.disk else None,
            )
            for each in member.pools
        ],
    )


async def list_holds(fleet: Fleet, request: pb.ListHoldsRequest) -> pb.ListHoldsResponse:
    def is_wanted(hold: Holding) -> bool:
        has_block = not request.HasField("block") or any(0 <= request.block - each.first < each.blocks for each in hold.ranges)
        return has_block and request.request_id in request_of(hold.owner)

    members = await fleet.select(request.instance)
    holds = [
        (member, pool, hold)
        for member, pool in list_pools(members)
        for hold in filter(is_wanted, pool.status.holdings if pool.status else ())
    ]
    holds.sort(key=lambda each: -each[2].held_seconds)
    response = pb.ListHoldsResponse(failures=_list_failures(members))
    response.holds.extend(_describe_hold(*each) for each in take_page(holds, request, response))
    return response


async def list_tenants(fleet: Fleet, request: pb.ListTenantsRequest) -> pb.ListTenantsResponse:
    members = await fleet.select(request.instance)
    totals = dict[str, pb.TenantUsage]()
    for member, pool in list_pools(members):
        for use in pool.status.namespaces if pool.status else ():
            if (total := totals.get(use.namespace)) is None:
                total = totals[use.namespace] = pb.TenantUsage(tenant=use.namespace, label=namespace_label(use.namespace))
            total.sent_bytes += use.sent_bytes
            if pool in member.stores[:1]:
                total.num_blocks += use.blocks
                total.quota_blocks += use.quota or 0
                total.num_hit_blocks += use.found
                for missed in use.missed:
                    total.misses[missed.reason.value] += missed.blocks
    response = pb.ListTenantsResponse(failures=_list_failures(members))
    by_usage = sorted(totals.values(), key=lambda each: (-each.num_blocks, each.label))
    response.tenants.extend(take_page(by_usage, request, response))
    return response


def _list_failures(members: Iterable[Member]) -> list[pb.InstanceFailure]:
    return [pb.InstanceFailure(instance=each.name, error=redact(str(each.error))) for each in members if each.error]


def _describe_tiers(member: Member) -> Iterator[pb.TierUsage]:
    if (cache := member.cache) is not None:
        yield pb.TierUsage(
            tier="engine",
            counts=_describe_counts(cache.count_blocks()),
            note=_ENGINE_NOTES[cache.has_events],
            is_unknown=not cache.has_events,
        )
    if not member.stores or (status := member.stores[0].status) is None:
        return
    yield pb.TierUsage(tier="host", counts=_describe_counts(status.pool))
    if disk := status.disk:
        counts = pb.BlockCounts(total=disk.room, free=disk.room, cached=disk.blocks)
        yield pb.TierUsage(tier="disk", counts=counts, note="The disk tier records neither age nor hits.")
    if status.objects:
        note = "Blocks that this instance has uploaded. The bucket is shared and has no map, but searches include it."
        yield pb.TierUsage(tier="object", counts=pb.BlockCounts(cached=min(status.objects.written, 2**32 - 1)), note=note)


def _describe_counts(pool: PoolCounts) -> pb.BlockCounts:
    return pb.BlockCounts(total=pool.total, **get_fields(pool))


def _describe_hold(member: Member, pool: Pool, hold: Holding) -> pb.Hold:
    return pb.Hold(
        instance=member.name,
        node=pool.node,
        owner=hold.owner,
        request_id=request_of(hold.owner),
        stage=hold.stage.value if hold.stage else "",
        num_blocks=hold.blocks,
        ranges=[pb.SlotRange(start=each.first, end=each.first + each.blocks, state=each.state.value) for each in hold.ranges],
        held_seconds=hold.held_seconds,
        remaining_seconds=hold.remaining_seconds,
        grant="" if hold.grant is None else str(hold.grant),
        peer=str(hold.peer or hold.source),
        cause=redact(hold.cause),
    )
