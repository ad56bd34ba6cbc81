"""A daemon process whose control port gets nonsense, drawn from a seed: noise, and right messages with something wrong in them.

It lives on, refuses with an error that says why, counts each refusal by that, changes no byte of a block that somebody holds,
has all blocks free in the end, and then pulls a right prefix.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterator
from pathlib import Path as FilePath
from random import Random
from typing import Any

import grpc.aio
import numpy as np
import pytest
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from kvferry.common.protocol.pool_lists import ListPools
from kvferry.control import (
    CopyPrompt,
    Drain,
    Empty,
    FetchBlocks,
    FindBlocks,
    ListPrompts,
    PinPrompt,
    Prefetch,
)
from kvferry.errors import Reason, Where
from kvferry.keys import BlockKey
from kvferry.node import NodeInfo, Port, Refusal
from kvferry.proto.codec import api
from kvferry.proto.codec.errors import from_rpc_error
from kvferry.proto.codec.rpc import Rpc
from kvferry.stored import LocateBlocks, MapBlocks
from kvferry.types import Incarnation, NodeAddress, NodeId, OwnerId, Pin, RequestId
from tests.kvstore.daemon.local_sidecars import store
from tests.kvstore.daemon.refusals import Scene, all_is_counted, scene
from tests.support.daemons import all_free, eventually, worker_info

SEEDS = [1, *(pytest.param(seed, marks=pytest.mark.extended) for seed in (2, 3))]
CALLS = 600
SECONDS = 30.0
RPCS: list[Rpc[Any, Any]] = [getattr(api, name) for name in api.__all__]
# The daemon holds two prompts, which others may read and copy; its neighbour has stored the others.
READ, COPIED, FETCHED, LATER = ([BlockKey(bytes([16 * prompt + i]) * 16) for i in range(4)] for prompt in range(1, 5))
LEAVING = NodeAddress(NodeId("leaving"), Incarnation("0123456789abcdef"))
# Numbers are unsigned: 2**32 - 1 is what a peer sends that thinks of -1.
WRONG: dict[int, list[Any]] = {
    FieldDescriptor.CPPTYPE_UINT32: [0, 1, 2**31, 2**32 - 1],
    FieldDescriptor.CPPTYPE_UINT64: [0, 1, 2**63, 2**64 - 1],
    FieldDescriptor.CPPTYPE_DOUBLE: [0.0, -1.0, math.nan, math.inf, -math.inf, 1e300],
    FieldDescriptor.CPPTYPE_ENUM: [0, 99, -1],
    FieldDescriptor.CPPTYPE_BOOL: [False, True],
    FieldDescriptor.CPPTYPE_STRING: ["", "x", "\0\n\u202e/../", "x" * 300, "x" * (1 << 20)],
}


def right(world: Scene) -> dict[Rpc[Any, Any], Any]:
    """A request to each method that would be served, but for drains."""
    return {
        api.GET_STATUS: Empty(),
        api.LIST_POOLS: ListPools(("p", "d", "d.store0"), 1, world.random.random() < 0.5),
        api.GET_LOOKUPS: RequestId("opened"),
        api.FIND_BLOCKS: FindBlocks(tuple(READ)),
        api.LIST_PROMPTS: ListPrompts("", 10),
        api.LOCATE_BLOCKS: world.random.choice([LocateBlocks(tuple(READ)), LocateBlocks(key=READ[-1].hex())]),
        api.MAP_BLOCKS: MapBlocks("host", 1, 8, 4, with_keys=True),
        api.PIN_PROMPT: PinPrompt(COPIED[-1].hex(), world.random.choice([None, *Pin])),
        api.EVICT_PROMPT: FETCHED[-1].hex(),
        api.DRAIN: Drain(world.random.choice([-1.0, math.nan, -math.inf])),
        api.COPY_PROMPT: CopyPrompt(COPIED[-1].hex(), NodeId("p.store0")),
        api.FETCH_BLOCKS: FetchBlocks(world.source.node.address, tuple(FETCHED), world.random.random() < 0.5),
        api.PREFETCH: Prefetch(tuple(FETCHED), skip_peer_fetch=True),
    }


def spoiled(message: Message, random: Random) -> bytes:
    """Noise, or what is left of ``message`` when a byte, its end or one of its fields is wrong."""
    data = message.SerializeToString()
    wrong = random.randrange(len(data) + 1)
    match random.randrange(8):
        case 0:
            return random.randbytes(random.randrange(200))
        case 1:
            return data[:wrong]
        case 2:
            return data[:wrong] + random.randbytes(1) + data[wrong + 1 :]
        case 3:
            return data[:wrong] + data[random.randrange(len(data) + 1) :]
        case _:
            places = list(fields(message))
            if places:
                spoil(*random.choice(places), random)
            return message.SerializeToString()


def fields(message: Message) -> Iterator[tuple[Message, Any]]:
    """Those of the messages within it, too."""
    for field in message.DESCRIPTOR.fields:
        yield message, field
        if field.message_type is not None and message.HasField(field.name):
            yield from fields(getattr(message, field.name))


def spoil(message: Message, field: Any, random: Random) -> None:
    if field.message_type is not None:
        message.ClearField(field.name)
        return
    value = random.choice(WRONG[field.cpp_type])
    if field.type == FieldDescriptor.TYPE_BYTES:
        value = value.encode()
    if field.is_repeated:
        values = getattr(message, field.name)
        del values[random.randrange(len(values) + 1) :]
        values.extend([value] * random.choice([0, 1, 2]))
    else:
        setattr(message, field.name, value)


async def ask(world: Scene, channel: grpc.aio.Channel, rpc: Rpc[Any, Any], data: bytes) -> None:
    """See the call through to its end."""
    call: Any = (channel.unary_stream if rpc.streams_out else channel.unary_unary)(rpc.path)
    route = (("kvferry-route-bin", b"store0"),)
    try:
        async with asyncio.timeout(SECONDS):
            if rpc.streams_out:
                async for _ in call(data, metadata=route):
                    pass
            else:
                await call(data, metadata=route)
    except grpc.aio.AioRpcError as error:
        refused = from_rpc_error(error, rpc.method, Where())
        assert refused.reason is not Reason.INTERNAL, f"{rpc.method} {data[:200]!r}: {refused}"
        world.wrong(Port.CONTROL, refused.reason)
    else:
        assert rpc is not api.DRAIN


def get_address(world: Scene) -> str:
    assert world.target.info is not None
    return world.target.info.control.partition("#")[0]


async def wrong_calls(world: Scene) -> None:
    random = world.random
    channel = world.target.channel(get_address(world))
    for _ in range(CALLS):
        requests = right(world)
        assert requests.keys() == {rpc for rpc in RPCS if rpc.service == api.GET_STATUS.service}, "all are asked"
        rpc = random.choice(list(requests))
        message = rpc.request.write(requests[rpc])
        data = message.SerializeToString()
        data = data[: random.randrange(1, len(data) + 1)] if rpc is api.DRAIN else spoiled(message, random)
        await ask(world, channel, rpc, data)


async def calls_that_are_none(world: Scene) -> None:
    """Too long, and to what only the worker beside the daemon may ask, or nobody."""
    async with grpc.aio.insecure_channel(get_address(world)) as unlimited:  # ours would not send it
        call: Any = unlimited.unary_unary(api.GET_STATUS.path)
        with pytest.raises(grpc.aio.AioRpcError):
            await call(bytes(5 << 20))
    world.wrong(Port.CONTROL, Refusal.INCOMPLETE)
    others = [rpc.path for rpc in RPCS if rpc.service not in (api.GET_STATUS.service, api.DECLINE.service)]
    for path in [*others, "/kvferry.v1.DaemonService/Nothing"]:
        call = world.target.channel(get_address(world)).unary_unary(path)
        with pytest.raises(grpc.aio.AioRpcError) as refused:
            await call(b"")
        assert refused.value.code() is grpc.StatusCode.UNIMPLEMENTED
        world.wrong(Port.CONTROL, Refusal.UNKNOWN_METHOD)


@pytest.mark.usefixtures("plaintext")
@pytest.mark.parametrize("seed", SEEDS)
async def test_invalid_calls_do_no_harm_and_are_counted(tmp_path: FilePath, seed: int) -> None:
    async with scene(tmp_path, seed) as world:
        target = world.target
        receiver = world.receiver
        sender = world.sender
        leaving = NodeInfo(LEAVING, "127.0.0.1:1", world.source.node.endpoint, worker_info(), draining=True)
        await world.directory.announce(leaving, 600)
        await store(sender, "stored", FETCHED, seed)
        for owner, keys in (("read", READ), ("copied", COPIED)):
            await store(receiver, owner, keys, seed)
            await receiver.acquire(OwnerId(owner), len(keys), keys)
        held = [
            block
            for holding in (await target.status()).holdings
            for part in holding.ranges
            for block in range(part.first, part.first + part.blocks)
        ]
        before = receiver.pages()[:, :, held].copy()

        await wrong_calls(world)
        await calls_that_are_none(world)
        await all_is_counted(world)
        assert len(world.sent) >= 5, "the seed draws of most kinds"
        assert target.process.poll() is None
        assert np.array_equal(receiver.pages()[:, :, held], before)

        content = await store(sender, "later", LATER, seed + 1)
        assert await target.ask(api.FETCH_BLOCKS, FetchBlocks(world.source.node.address, tuple(LATER), False)) == len(LATER)
        fetched = await receiver.acquire(OwnerId("later"), len(LATER), LATER)
        assert np.array_equal(receiver.tokens(fetched.blocks, content.shape[2]), content)
        for owner in ("read", "copied", "later"):
            await receiver.release(OwnerId(owner))
        await eventually(lambda: all_free(target), "free")
        await eventually(lambda: all_free(world.source), "free")
        assert "Traceback" not in target.log.read_text()
