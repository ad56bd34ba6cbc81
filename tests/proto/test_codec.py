"""Values survive the wire, and errors reach the other side as themselves."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from dataclasses import fields, is_dataclass
from functools import reduce
from pathlib import Path as FilePath
from typing import Any

import pytest
from grpc._cython import cygrpc  # type: ignore[attr-defined]  # its errors have no public name
from hypothesis import given
from hypothesis import strategies as st

from kvferry import control, errors
from kvferry.errors import (
    DeadlineExceededError,
    InternalError,
    KvferryError,
    OutOfBlocksError,
    OverloadedError,
    PeerUnavailableError,
    Reason,
    error_class,
)
from kvferry.layout import Layout
from kvferry.node import NodeStatus
from kvferry.proto.codec import api, places, rpc
from kvferry.proto.codec.errors import CODES
from kvferry.stored import Lookup, StoredPrompts
from kvferry.types import BlockId, OwnerId, Path
from tests.proto.example_messages import kinds
from tests.transfer.layouts import any_layouts

RPCS = [getattr(api, name) for name in api.__all__]

_UINT32 = st.integers(0, 2**32 - 1)
st.register_type_strategy(int, st.integers(1, 2**32 - 1))
st.register_type_strategy(float, st.floats(0.5, 1.0))
st.register_type_strategy(str, st.text(min_size=1, max_size=12))
st.register_type_strategy(Layout, any_layouts())
st.register_type_strategy(
    KvferryError,
    st.builds(
        lambda reason, what, why, stage, path, elapsed: error_class(reason)(
            what, where=errors.Where(stage, "p", path, elapsed), why=why, hint="h"
        ),
        st.sampled_from(Reason),
        st.text(min_size=1),
        st.text(),
        st.sampled_from(errors.Stage),
        st.sampled_from(Path),
        st.none() | st.floats(0, 100),
    ),
)


def _same(one: Any, other: Any) -> bool:
    """Equality that looks into errors, which compare by identity."""
    if isinstance(one, KvferryError):
        return type(one) is type(other) and (one.what, one.where, one.why, one.hint, one.field) == (
            other.what,
            other.where,
            other.why,
            other.hint,
            other.field,
        )
    if is_dataclass(one):
        return type(one) is type(other) and all(
            _same(getattr(one, f.name), getattr(other, f.name)) for f in fields(one) if f.compare
        )
    if isinstance(one, tuple):
        return len(one) == len(other) and all(map(_same, one, other))
    return bool(one == other)


def _strategy(value: type) -> st.SearchStrategy[Any]:
    if value is control.Seal:
        return st.lists(st.tuples(_UINT32, st.binary()), max_size=3).map(
            lambda pairs: control.Seal(OwnerId("o"), tuple(BlockId(b) for b, _ in pairs), tuple(k for _, k in pairs))  # type: ignore[misc]
        )
    if value is control.FetchBlocks:
        return st.builds(value, keys=st.lists(st.binary(min_size=16, max_size=16), min_size=1).map(tuple))
    return st.from_type(value)


VALUES: dict[str, type] = {
    "Acquire": control.Acquire,
    "Seal": control.Seal,
    "Announce": control.Announce,
    "Drain": control.Drain,
    "FindBlocks": control.FindBlocks,
    "CopyPrompt": control.CopyPrompt,
    "FetchBlocks": control.FetchBlocks,
    "ListPrompts": control.ListPrompts,
    "PinPrompt": control.PinPrompt,
}


@pytest.mark.parametrize("name", VALUES)
@given(data=st.data())
def test_requests_survive_the_wire(name: str, data: st.DataObject) -> None:
    method = next(candidate for candidate in RPCS if candidate.method == name)
    value = data.draw(_strategy(VALUES[name]))
    message = method.request.message.FromString(method.request.write(value).SerializeToString())
    assert _same(method.request.read(message), value)


@given(st.from_type(NodeStatus) | st.from_type(control.DrainProgress) | st.from_type(control.CopyProgress))
def test_status_survives_the_wire(value: Any) -> None:
    methods: dict[type, Any] = {
        NodeStatus: api.GET_STATUS,
        control.DrainProgress: api.DRAIN,
        control.CopyProgress: api.COPY_PROMPT,
    }
    wire = methods[type(value)].response
    assert _same(wire.read(wire.message.FromString(wire.write(value).SerializeToString())), value)


@given(st.from_type(StoredPrompts), st.lists(st.from_type(Lookup)).map(tuple))
def test_block_listings_survive_the_wire(prompts: StoredPrompts, lookups: tuple[Lookup, ...]) -> None:
    for wire, value in ((api.LIST_PROMPTS.response, prompts), (api.GET_LOOKUPS.response, lookups)):
        assert wire.read(wire.message.FromString(wire.write(value).SerializeToString())) == value  # type: ignore[arg-type]


def test_every_error_reason_has_a_grpc_code_and_every_rpc_matches_its_proto_definition() -> None:
    assert set(CODES) == set(Reason)
    for method in RPCS:
        pool = method.request.message.DESCRIPTOR.file.pool
        service = pool.FindServiceByName(method.service)
        descriptor = service.methods_by_name[method.method]
        assert descriptor.input_type is method.request.message.DESCRIPTOR
        assert descriptor.output_type is method.response.message.DESCRIPTOR
        assert (descriptor.client_streaming, descriptor.server_streaming) == (method.streams_in, method.streams_out)


@pytest.mark.parametrize(
    ("method", "places"),
    [
        (api.LEASE, ["owner"]),
        (api.FETCH_BLOCKS, ["source.node", "source.incarnation"]),
    ],
    ids=lambda value: getattr(value, "method", None),
)
def test_rpc_request_with_a_name_over_256_characters_is_refused(method: rpc.Rpc[Any, Any], places: list[str]) -> None:
    example = next(kind.example for kind in kinds() if kind.name == f"{method.method}.request")
    for place in places:
        message = method.request.message.FromString(example)
        *within, name = place.split(".")
        inner = reduce(getattr, within, message)
        setattr(inner, name, "n" * 256)
        method.request.read(message)
        setattr(inner, name, "n" * 257)
        with pytest.raises(ValueError, match="at most 256"):
            method.request.read(message)


@pytest.mark.parametrize("method", [api.FETCH_BLOCKS], ids=lambda method: method.method)
def test_rpc_request_with_a_block_key_that_is_not_16_bytes_is_refused(method: rpc.Rpc[Any, Any]) -> None:
    """The directory would refuse every report of a node that has such a block."""
    example = next(each.example for each in kinds() if each.name == f"{method.method}.request")
    message: Any = method.request.message.FromString(example)
    message.keys.append(b"short")
    with pytest.raises(ValueError, match="16 bytes"):
        method.request.read(message)


@pytest.mark.parametrize("text", ["x" * 5000, "ß" * 5000, "語" * 5000], ids=["ascii", "latin", "cjk"])
async def test_rpc_error_with_a_very_long_message_still_reaches_the_caller(tmp_path: FilePath, text: str) -> None:
    async def release(_: OwnerId, __: rpc.Call) -> control.Empty:
        raise OutOfBlocksError(text, where=errors.Where(peer=text), why=text, hint="Wait.")

    target = f"unix:{tmp_path / 's'}"
    server = await rpc.new_server([[(api.RELEASE, release)]])
    rpc.bind(server, target)
    await server.start()
    channel = rpc.connect(target)
    try:
        with pytest.raises(OutOfBlocksError) as caught:
            await rpc.call(channel, api.RELEASE, OwnerId("o"), 60, "peer")
        assert (caught.value.hint, caught.value.what[:100]) == ("Wait.", text[:100])
    finally:
        await channel.close()
        await server.stop(0)


async def test_errors_keep_their_type_across_the_wire(tmp_path: FilePath) -> None:
    full = OutOfBlocksError("no blocks", where=errors.Where(stage=errors.Stage.GRANT), why="3 free, 5 needed", hint="Wait.")

    async def lease(request: control.Lease, call: rpc.Call) -> tuple[BlockId, ...]:
        if request.owner == "full":
            raise full
        if request.owner == "defect":
            raise RuntimeError("a defect")
        remaining = call.remaining_seconds()
        assert remaining is not None
        assert remaining < 8.92  # what is left for the way back is off; below 10 s gRPC rounds up to hundredths
        return (BlockId(7),)

    async def follow(request: control.Empty, call: rpc.Call) -> AsyncIterator[tuple[bytes, ...]]:
        yield (b"key",)
        raise full

    target = f"unix:{tmp_path / 's'}"
    server = await rpc.new_server([[(api.LEASE, lease), (api.AWAIT_EVICTIONS, follow)]])
    rpc.bind(server, target)
    await server.start()
    channel = rpc.connect(target)
    try:
        assert await rpc.call(channel, api.LEASE, control.Lease(OwnerId("o"), ()), 9, "peer") == (7,)
        with pytest.raises(OutOfBlocksError) as caught:
            await rpc.call(channel, api.LEASE, control.Lease(OwnerId("full"), ()), 60, "peer")
        assert _same(caught.value, full)
        with pytest.raises(InternalError, match="a defect"):
            await rpc.call(channel, api.LEASE, control.Lease(OwnerId("defect"), ()), 60, "peer")
        evictions = rpc.stream(channel, api.AWAIT_EVICTIONS, control.Empty(), 60, "peer")
        assert await anext(evictions) == (b"key",)
        with pytest.raises(OutOfBlocksError):
            await anext(evictions)
    finally:
        await server.stop(0)
    with pytest.raises((PeerUnavailableError, DeadlineExceededError), match="peer"):
        await rpc.call(channel, api.LEASE, control.Lease(OwnerId("o"), ()), 1, "peer")
    await channel.close()


async def test_channel_closed_during_a_call_raises_peer_unavailable_instead_of_cancellation(tmp_path: FilePath) -> None:
    never = asyncio.Event()

    async def lease(request: control.Lease, call: rpc.Call) -> tuple[BlockId, ...]:
        await never.wait()
        return ()

    async def follow(request: control.Empty, call: rpc.Call) -> AsyncIterator[tuple[bytes, ...]]:
        yield (b"key",)
        await never.wait()

    target = f"unix:{tmp_path / 's'}"
    server = await rpc.new_server([[(api.LEASE, lease), (api.AWAIT_EVICTIONS, follow)]])
    rpc.bind(server, target)
    await server.start()
    channel = rpc.connect(target)
    evictions = rpc.stream(channel, api.AWAIT_EVICTIONS, control.Empty(), 60, "peer")
    assert await anext(evictions) == (b"key",)
    wanted = control.Lease(OwnerId("o"), ())
    given_up = asyncio.create_task(rpc.call(channel, api.LEASE, wanted, 60, "peer"))
    lost = [
        asyncio.create_task(rpc.call(channel, api.LEASE, wanted, 60, "peer")),
        asyncio.ensure_future(anext(evictions)),
    ]
    await asyncio.sleep(0.1)  # they are on their way
    given_up.cancel()
    with pytest.raises(asyncio.CancelledError):
        await given_up
    await channel.close()
    for outcome in await asyncio.gather(*lost, return_exceptions=True):
        assert isinstance(outcome, PeerUnavailableError), repr(outcome)
    await server.stop(0)


@pytest.mark.parametrize(("bound", "told"), [("_MAX_CALLS", "1 calls in"), ("_MAX_PER_CALLER", "1 calls of one caller in")])
async def test_rpc_that_frees_blocks_is_served_even_when_too_many_allocation_rpcs_are_waiting(
    tmp_path: FilePath, monkeypatch: pytest.MonkeyPatch, bound: str, told: str
) -> None:
    monkeypatch.setattr(places, bound, 1)
    waiting = asyncio.Event()
    over = asyncio.Event()

    async def lease(request: control.Lease, call: rpc.Call) -> tuple[BlockId, ...]:
        waiting.set()
        await over.wait()
        return ()

    async def release(owner: OwnerId, call: rpc.Call) -> control.Empty:
        over.set()
        return control.Empty()

    target = f"unix:{tmp_path / 's'}"
    server = await rpc.new_server([[(api.LEASE, lease), (api.RELEASE, release)]])
    rpc.bind(server, target)
    await server.start()
    channel = rpc.connect(target)
    wanted = control.Lease(OwnerId("o"), ())
    first = asyncio.create_task(rpc.call(channel, api.LEASE, wanted, 30, "peer"))
    await waiting.wait()
    with pytest.raises(OverloadedError) as refused:
        await rpc.call(channel, api.LEASE, wanted, 30, "peer")
    assert told in refused.value.why
    await rpc.call(channel, api.RELEASE, OwnerId("o"), 30, "peer")
    assert await first == ()
    assert await rpc.call(channel, api.LEASE, wanted, 30, "peer") == ()
    await channel.close()
    await server.stop(0)


async def test_caller_killed_just_before_its_call_ends_logs_no_error(caplog: pytest.LogCaptureFixture) -> None:
    await rpc.new_server([[(api.RELEASE, lambda owner, call: None)]])
    for kind in (cygrpc.ExecuteBatchError, cygrpc.UsageError):
        try:
            raise kind("SendStatusFromServer")
        except Exception:
            logging.getLogger("grpc._cython.cygrpc").exception("raised in core")
    assert [record.exc_info and record.exc_info[0] for record in caplog.records] == [cygrpc.UsageError]
