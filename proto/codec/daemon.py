"""Encodes and decodes the messages of daemon.proto."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import asdict
from typing import cast

from kvferry.control import (
    Acquire,
    Acquired,
    Attached,
    AwaitGrant,
    BlocksRead,
    CopyProgress,
    CopyPrompt,
    Drain,
    DrainProgress,
    Extend,
    FetchBlocks,
    OpenGrant,
    OpenRank,
    PushOpen,
    ReadBlocks,
    Receive,
    RevokeGrant,
    Seal,
    TakeOver,
)
from kvferry.errors import read_stage
from kvferry.handoff import HandoffOutcome, HandoffRecord
from kvferry.keys import BlockKey, Namespace
from kvferry.node import (
    BlockRange,
    DiskUse,
    Holding,
    NodeStatus,
    Port,
    PredictedHitRatio,
    RailUse,
    ReadCount,
    RefusalCount,
    TierUse,
)
from kvferry.proto import daemon_pb2, types_pb2
from kvferry.proto.codec.blocks import read_fields, read_use, write_use
from kvferry.proto.codec.shared import (
    inverse,
    read_address,
    read_blocks,
    read_error,
    read_keys,
    read_layout,
    read_name,
    read_node_info,
    read_report,
    read_ticket,
    write_address,
    write_error,
    write_layout,
    write_node_info,
    write_report,
    write_ticket,
)
from kvferry.proto.codec.store import MAX_STORE_RANKS, read_retention
from kvferry.stored import Reuse
from kvferry.types import BlockId, BlockState, Epoch, GrantId, NodeId, OwnerId, Path, PoolCounts, RequestId

__all__ = [
    "read_acquire",
    "read_acquired",
    "read_attached",
    "read_await_grant",
    "read_awaited",
    "read_blocks_read",
    "read_copy_progress",
    "read_copy_prompt",
    "read_drain",
    "read_drain_progress",
    "read_extend",
    "read_extended",
    "read_fetch_blocks",
    "read_open_grant",
    "read_open_rank",
    "read_push",
    "read_read_blocks",
    "read_receive",
    "read_revoke_grant",
    "read_seal",
    "read_status",
    "read_take_over",
    "write_acquire",
    "write_acquired",
    "write_attached",
    "write_await_grant",
    "write_await_layers",
    "write_awaited",
    "write_blocks_read",
    "write_copy_progress",
    "write_copy_prompt",
    "write_drain",
    "write_drain_progress",
    "write_extend",
    "write_extended",
    "write_fetch_blocks",
    "write_open_grant",
    "write_push",
    "write_read_blocks",
    "write_receive",
    "write_revoke_grant",
    "write_seal",
    "write_status",
    "write_take_over",
]

_MAX_OBSTACLE_CHARACTERS = 512  # It is announced with the node.
_OUTCOMES = {
    HandoffOutcome.COMPLETE: daemon_pb2.HANDOFF_OUTCOME_COMPLETE,
    HandoffOutcome.FAILED: daemon_pb2.HANDOFF_OUTCOME_FAILED,
}
_BLOCK_STATES = {
    BlockState.FREE: daemon_pb2.BLOCK_STATE_FREE,
    BlockState.OWNED: daemon_pb2.BLOCK_STATE_OWNED,
    BlockState.LEASED: daemon_pb2.BLOCK_STATE_LEASED,
    BlockState.QUARANTINED: daemon_pb2.BLOCK_STATE_QUARANTINED,
}


def write_status(value: NodeStatus) -> daemon_pb2.GetStatusResponse:
    return daemon_pb2.GetStatusResponse(
        info=write_node_info(value.info),
        pool=types_pb2.PoolCounts(
            free=value.pool.free,
            owned=value.pool.owned,
            leased=value.pool.leased,
            quarantined=value.pool.quarantined,
            cached=value.pool.cached,
            idle=value.pool.idle,
        ),
        holdings=[_write_holding(holding) for holding in value.holdings],
        handoffs=[
            daemon_pb2.HandoffRecord(
                report=write_report(record.report),
                outcome=_OUTCOMES[record.outcome],
                error=write_error(record.error) if record.error else None,
                age_seconds=record.age_seconds,
            )
            for record in value.handoffs
        ],
        refusals=[daemon_pb2.RefusalCount(port=each.port.value, reason=each.reason, count=each.count) for each in value.refusals],
        namespaces=[write_use(each) for each in value.namespaces],
        disk=daemon_pb2.DiskUse(**asdict(value.disk)) if value.disk else None,
        reads=[
            daemon_pb2.ReadCount(
                outcome=each.outcome, path=each.path.value if each.path else "", reads=each.reads, blocks=each.blocks
            )
            for each in value.reads
        ],
        replicas=value.replicas,
        objects=daemon_pb2.TierUse(**asdict(value.objects)) if value.objects else None,
        rails=[daemon_pb2.RailUse(**asdict(each)) for each in value.rails],
        engine_managed=value.engine_managed,
        disk_error=value.disk_error,
        reload_error=value.reload_error,
        predicted_hit_ratios=[daemon_pb2.PredictedHitRatio(**asdict(each)) for each in value.predicted_hit_ratios],
        reuse=daemon_pb2.Reuse(**asdict(value.reuse)) if value.reuse else None,
        key_salt=value.key_salt,
    )


def read_status(message: daemon_pb2.GetStatusResponse) -> NodeStatus:
    pool = message.pool
    return NodeStatus(
        info=read_node_info(message.info),
        pool=PoolCounts(pool.free, pool.owned, pool.leased, pool.quarantined, pool.cached, pool.idle),
        holdings=tuple(_read_holding(holding) for holding in message.holdings),
        handoffs=tuple(
            HandoffRecord(
                report=read_report(record.report),
                outcome=inverse(_OUTCOMES, record.outcome, "hand-off outcome"),
                error=read_error(record.error) if record.HasField("error") else None,
                age_seconds=record.age_seconds,
            )
            for record in message.handoffs
        ),
        refusals=tuple(RefusalCount(Port(each.port), each.reason, each.count) for each in message.refusals),
        namespaces=tuple(read_use(each) for each in message.namespaces),
        disk=_read_disk(message.disk) if message.HasField("disk") else None,
        reads=tuple(
            ReadCount(each.outcome, Path(each.path) if each.path else None, each.reads, each.blocks) for each in message.reads
        ),
        replicas=message.replicas,
        objects=TierUse(**_moved(message.objects)) if message.HasField("objects") else None,
        rails=tuple(RailUse(each.port, each.rails, each.broken, each.sent_bytes) for each in message.rails),
        engine_managed=message.engine_managed,
        disk_error=message.disk_error,
        reload_error=message.reload_error,
        predicted_hit_ratios=tuple(PredictedHitRatio(each.size_factor, each.hit_ratio) for each in message.predicted_hit_ratios),
        reuse=read_fields(Reuse, message.reuse) if message.HasField("reuse") else None,
        key_salt=message.key_salt,
    )


def _read_disk(message: daemon_pb2.DiskUse) -> DiskUse:
    return DiskUse(blocks=message.blocks, room=message.room, **_moved(message))


def _moved(message: daemon_pb2.TierUse | daemon_pb2.DiskUse) -> dict[str, int]:
    return {"written": message.written, "restored": message.restored, "damaged": message.damaged}


def _write_holding(value: Holding) -> daemon_pb2.Holding:
    return daemon_pb2.Holding(
        owner=value.owner,
        blocks=value.blocks,
        held_seconds=value.held_seconds,
        remaining_seconds=value.remaining_seconds,
        ranges=[
            daemon_pb2.BlockRange(first=each.first, blocks=each.blocks, state=_BLOCK_STATES[each.state]) for each in value.ranges
        ],
        stage=value.stage.value if value.stage else "",
        grant=value.grant,
        peer=write_address(value.peer) if value.peer else None,
        cause=value.cause,
        source=value.source,
    )


def _read_holding(message: daemon_pb2.Holding) -> Holding:
    return Holding(
        owner=OwnerId(message.owner),
        blocks=message.blocks,
        held_seconds=message.held_seconds,
        remaining_seconds=message.remaining_seconds if message.HasField("remaining_seconds") else None,
        ranges=tuple(
            BlockRange(BlockId(each.first), each.blocks, inverse(_BLOCK_STATES, each.state, "block state"))
            for each in message.ranges
        ),
        stage=read_stage(message.stage),
        grant=GrantId(message.grant) if message.HasField("grant") else None,
        peer=read_address(message.peer) if message.HasField("peer") else None,
        cause=message.cause,
        source=message.source,
    )


def write_open_grant(value: OpenGrant) -> daemon_pb2.OpenGrantRequest:
    return daemon_pb2.OpenGrantRequest(
        request=value.request,
        tokens=value.tokens,
        keys=value.keys,
        timeout_seconds=value.timeout_seconds,
        namespace=value.namespace,
        keeps_checksums=value.keeps_checksums,
    )


def read_open_grant(message: daemon_pb2.OpenGrantRequest) -> OpenGrant:
    if not message.request or message.tokens < 1 or not message.timeout_seconds > 0:
        raise ValueError("a grant needs a request ID, at least one token and a positive timeout")
    return OpenGrant(
        request=RequestId(read_name(message.request)),
        tokens=message.tokens,
        keys=_keys(message.keys),
        timeout_seconds=message.timeout_seconds,
        namespace=Namespace(read_name(message.namespace)),
        keeps_checksums=message.keeps_checksums,
    )


def write_revoke_grant(value: RevokeGrant) -> daemon_pb2.RevokeGrantRequest:
    return daemon_pb2.RevokeGrantRequest(grant=value.grant, epoch=value.epoch, why=value.why)


def read_revoke_grant(message: daemon_pb2.RevokeGrantRequest) -> RevokeGrant:
    return RevokeGrant(GrantId(message.grant), Epoch(message.epoch), message.why)


def write_drain(value: Drain) -> daemon_pb2.DrainRequest:
    return daemon_pb2.DrainRequest(timeout_seconds=value.timeout_seconds)


def read_drain(message: daemon_pb2.DrainRequest) -> Drain:
    if not message.timeout_seconds >= 0:
        raise ValueError("the drain timeout must not be negative")
    return Drain(message.timeout_seconds)


def write_drain_progress(value: DrainProgress) -> daemon_pb2.DrainResponse:
    return daemon_pb2.DrainResponse(
        holders=value.holders,
        handed_over=value.handed_over,
        successor=write_address(value.successor) if value.successor else None,
        why=value.why,
        done=value.done,
    )


def read_drain_progress(message: daemon_pb2.DrainResponse) -> DrainProgress:
    return DrainProgress(
        holders=message.holders,
        handed_over=message.handed_over,
        successor=read_address(message.successor) if message.HasField("successor") else None,
        why=message.why,
        done=message.done,
    )


def write_take_over(value: TakeOver) -> daemon_pb2.TakeOverRequest:
    return daemon_pb2.TakeOverRequest(
        request=value.request, source=write_address(value.source), keys=value.keys, timeout_seconds=value.timeout_seconds
    )


def read_take_over(message: daemon_pb2.TakeOverRequest) -> TakeOver:
    if not message.request or not message.timeout_seconds > 0:
        raise ValueError("a migration needs a request ID and a positive timeout")
    request, source = RequestId(read_name(message.request)), read_address(message.source)
    return TakeOver(request, source, read_keys(message.keys), message.timeout_seconds)


def write_read_blocks(value: ReadBlocks) -> daemon_pb2.ReadBlocksRequest:
    return daemon_pb2.ReadBlocksRequest(
        ticket=write_ticket(value.ticket),
        keys=value.keys,
        saved_seconds=value.saved_seconds,
        background=value.background,
        namespace=value.namespace,
    )


def read_read_blocks(message: daemon_pb2.ReadBlocksRequest) -> ReadBlocks:
    if not message.keys or not message.ticket.grant.request:
        raise ValueError("a read needs a request ID and at least one key")
    saved = message.saved_seconds if message.HasField("saved_seconds") else None
    ticket, keys = read_ticket(message.ticket), _keys(message.keys)
    return ReadBlocks(ticket, keys, message.background, saved, Namespace(read_name(message.namespace)))


def write_blocks_read(value: BlocksRead) -> daemon_pb2.ReadBlocksResponse:
    return daemon_pb2.ReadBlocksResponse(stored=value.stored, report=write_report(value.report) if value.report else None)


def read_blocks_read(message: daemon_pb2.ReadBlocksResponse) -> BlocksRead:
    return BlocksRead(message.stored, read_report(message.report) if message.HasField("report") else None)


def write_copy_prompt(value: CopyPrompt) -> daemon_pb2.CopyPromptRequest:
    return daemon_pb2.CopyPromptRequest(key=value.key, node=value.node, copy_id=value.copy_id)


def read_copy_prompt(message: daemon_pb2.CopyPromptRequest) -> CopyPrompt:
    return CopyPrompt(message.key, NodeId(message.node), message.copy_id)


def write_copy_progress(value: CopyProgress) -> daemon_pb2.CopyPromptResponse:
    return daemon_pb2.CopyPromptResponse(stored=value.stored, blocks=value.blocks, copied=value.copied)


def read_copy_progress(message: daemon_pb2.CopyPromptResponse) -> CopyProgress:
    return CopyProgress(message.stored, message.blocks, message.copied)


def write_fetch_blocks(value: FetchBlocks) -> daemon_pb2.FetchBlocksRequest:
    return daemon_pb2.FetchBlocksRequest(
        source=write_address(value.source),
        keys=value.keys,
        spare_only=value.spare_only,
        namespace=value.namespace,
        copy_id=value.copy_id,
    )


def read_fetch_blocks(message: daemon_pb2.FetchBlocksRequest) -> FetchBlocks:
    if not message.keys:
        raise ValueError("a fetch needs at least one key")
    return FetchBlocks(
        read_address(message.source), read_keys(message.keys), message.spare_only, Namespace(message.namespace), message.copy_id
    )


def read_open_rank(message: daemon_pb2.OpenRankRequest) -> OpenRank:
    pp_size = message.pp_size or 1
    num_ranks = message.tp_size * pp_size
    if message.rank >= num_ranks or message.local_rank > message.dp_rank * num_ranks + message.rank or not message.num_shards:
        raise ValueError("expected rank < tp_size * pp_size, local_rank <= the global rank, and at least one shard")
    if message.store_rank > message.local_rank or message.num_store_ranks > MAX_STORE_RANKS:
        raise ValueError(f"expected store_rank <= local_rank, and at most {MAX_STORE_RANKS} ranks in a store pool")
    kind = read_name(message.kind)
    return OpenRank(
        kind,
        message.rank,
        message.local_rank,
        message.tp_size,
        message.num_shards,
        message.wants_store,
        pp_size=pp_size,
        dp_rank=message.dp_rank,
        num_store_ranks=message.num_store_ranks,
        store_rank=message.store_rank,
        store_obstacle=message.store_obstacle[:_MAX_OBSTACLE_CHARACTERS],
        pci_address=message.pci_address,
    )


def write_attached(value: Attached) -> daemon_pb2.AttachResponse:
    return daemon_pb2.AttachResponse(
        address=write_address(value.address),
        layout=write_layout(value.layout),
        arena_bytes=value.arena_bytes,
        attachment=value.attachment,
        membership=value.membership,
    )


def read_attached(message: daemon_pb2.AttachResponse) -> Attached:
    address, layout = read_address(message.address), read_layout(message.layout)
    return Attached(address, layout, message.arena_bytes, message.attachment, message.membership)


def write_acquire(value: Acquire) -> daemon_pb2.AcquireRequest:
    return daemon_pb2.AcquireRequest(
        owner=value.owner,
        keys=value.keys,
        blocks=value.blocks,
        namespace=value.namespace,
        key_salt=value.key_salt,
        engine_hashes=value.engine_hashes,
        skip_restore=value.skip_restore,
        skip_peer_fetch=value.skip_peer_fetch,
        retention_seconds=value.retention_seconds,
        token_ids=value.token_ids,
    )


def read_acquire(message: daemon_pb2.AcquireRequest) -> Acquire:
    return Acquire(
        _owner(message.owner),
        _keys(message.keys),
        message.blocks,
        Namespace(message.namespace),
        message.key_salt,
        tuple(message.engine_hashes),
        message.skip_restore,
        message.skip_peer_fetch,
        read_retention(message.retention_seconds),
        message.token_ids,
    )


def write_acquired(value: Acquired) -> daemon_pb2.AcquireResponse:
    return daemon_pb2.AcquireResponse(blocks=value.blocks, cached_blocks=value.cached_blocks, restored=value.restored)


def read_acquired(message: daemon_pb2.AcquireResponse) -> Acquired:
    return Acquired(read_blocks(message.blocks), message.cached_blocks, tuple(message.restored))


def write_extend(value: Extend) -> daemon_pb2.ExtendRequest:
    return daemon_pb2.ExtendRequest(owner=value.owner, blocks=value.blocks)


def read_extend(message: daemon_pb2.ExtendRequest) -> Extend:
    return Extend(_owner(message.owner), message.blocks)


def write_extended(value: tuple[BlockId, ...]) -> daemon_pb2.ExtendResponse:
    return daemon_pb2.ExtendResponse(blocks=value)


def read_extended(message: daemon_pb2.ExtendResponse) -> tuple[BlockId, ...]:
    return read_blocks(message.blocks)


def write_seal(value: Seal) -> daemon_pb2.SealRequest:
    return daemon_pb2.SealRequest(owner=value.owner, blocks=value.blocks, keys=value.keys, after=value.after or b"")


def read_seal(message: daemon_pb2.SealRequest) -> Seal:
    if len(message.blocks) != len(message.keys):
        raise ValueError("the numbers of blocks and keys must be equal")
    after = _keys([message.after])[0] if message.after else None
    return Seal(_owner(message.owner), read_blocks(message.blocks), _keys(message.keys), after)


def write_await_grant(value: AwaitGrant) -> daemon_pb2.AwaitGrantRequest:
    return daemon_pb2.AwaitGrantRequest(grant=value.grant, epoch=value.epoch)


def write_await_layers(value: AwaitGrant) -> daemon_pb2.AwaitLayersRequest:
    return daemon_pb2.AwaitLayersRequest(grant=value.grant, epoch=value.epoch)


def read_await_grant(message: daemon_pb2.AwaitGrantRequest | daemon_pb2.AwaitLayersRequest) -> AwaitGrant:
    return AwaitGrant(GrantId(message.grant), Epoch(message.epoch))


def write_awaited(value: tuple[BlockId, ...]) -> daemon_pb2.AwaitGrantResponse:
    return daemon_pb2.AwaitGrantResponse(blocks=value)


def read_awaited(message: daemon_pb2.AwaitGrantResponse) -> tuple[BlockId, ...]:
    return read_blocks(message.blocks)


def write_push(value: PushOpen) -> daemon_pb2.PushRequest:
    return daemon_pb2.PushRequest(
        push=value.push,
        owner=value.owner,
        ticket=write_ticket(value.ticket),
        blocks=value.blocks,
        namespace=value.namespace,
        prompt_tokens=value.prompt_tokens,
        from_device=value.from_device,
    )


def read_push(message: daemon_pb2.PushRequest) -> PushOpen:
    return PushOpen(
        message.push,
        _owner(message.owner),
        read_ticket(message.ticket),
        read_blocks(message.blocks),
        Namespace(message.namespace),
        message.prompt_tokens,
        message.from_device,
    )


def write_receive(value: Receive) -> daemon_pb2.ReceiveRequest:
    return daemon_pb2.ReceiveRequest(
        request=value.request,
        tokens=value.tokens,
        blocks=value.blocks,
        cached_tokens=value.cached_tokens,
        timeout_seconds=value.timeout_seconds,
    )


def read_receive(message: daemon_pb2.ReceiveRequest) -> Receive:
    if not message.request or not message.timeout_seconds > 0:
        raise ValueError("a receive needs a request ID and a positive timeout")
    blocks = read_blocks(message.blocks)
    return Receive(RequestId(message.request), message.tokens, blocks, message.cached_tokens, message.timeout_seconds)


def _keys(keys: Iterable[bytes]) -> tuple[BlockKey, ...]:
    return cast("tuple[BlockKey, ...]", tuple(keys))


def _owner(owner: str) -> OwnerId:
    if not owner:
        raise ValueError("the owner must not be empty")
    return OwnerId(owner)
