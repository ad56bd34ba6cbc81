"""A gRPC message that changes in transit is refused."""

from __future__ import annotations

import contextlib

import pytest
from google.protobuf.message import DecodeError

from kvferry.errors import ChecksumMismatchError
from kvferry.proto import daemon_pb2
from kvferry.proto.codec import api, rpc
from kvferry.proto.codec.digests import append_digest, strip_digest
from tests.transfer.cut_proxy import CutProxy

MESSAGE = daemon_pb2.ReserveValuesRequest(namespace="tenant", sizes=[1, 2, 3])


def test_no_flipped_bit_changes_the_fields_of_a_message() -> None:
    sent = append_digest(MESSAGE.SerializeToString())
    for bit in range(8 * len(sent)):
        damaged = bytearray(sent)
        damaged[bit // 8] ^= 1 << bit % 8
        with contextlib.suppress(ChecksumMismatchError, DecodeError):
            received = type(MESSAGE).FromString(strip_digest(bytes(damaged), "Method", "peer"))
            received.DiscardUnknownFields()
            assert received == MESSAGE


def test_other_clients_need_not_know_the_digest() -> None:
    plain = MESSAGE.SerializeToString()
    assert strip_digest(plain, "Method", "peer") == plain
    assert type(MESSAGE).FromString(append_digest(plain)).sizes == MESSAGE.sizes


@pytest.mark.usefixtures("plaintext")
async def test_call_fails_if_a_relay_changes_its_request() -> None:
    received = []

    async def decline(name: str, _: rpc.Call) -> None:
        received.append(name)

    server = await rpc.new_server([[(api.DECLINE, decline)]])
    with contextlib.closing(CutProxy(rpc.bind(server, "127.0.0.1:0"))) as relay:
        relay.transform = lambda data: data.replace(b"request 0", b"request 1")
        await server.start()
        async with rpc.connect(relay.address) as channel:
            with pytest.raises(ChecksumMismatchError):
                await rpc.call(channel, api.DECLINE, "request 0", 30, "peer")
        await rpc.stop(server, 0)
    assert not received
