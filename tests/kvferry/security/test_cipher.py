"""The channel's cipher returns every complete record at once, however the network cuts the stream."""

import contextlib
import ssl

import pytest

from kvferry.security.issuer import create_private_credentials
from kvferry.security.roles import PeerRole
from kvferry.transfer.protocol.authentication import Cipher


def connect():
    bundle = create_private_credentials(PeerRole.SIDECAR).get()
    bios = [(ssl.MemoryBIO(), ssl.MemoryBIO()) for _ in range(2)]
    ends = [bundle.client.wrap_bio(*bios[0]), bundle.server.wrap_bio(*bios[1], server_side=True)]
    for index in (0, 1) * 3:
        with contextlib.suppress(ssl.SSLWantReadError):
            ends[index].do_handshake()
        bios[1 - index][0].write(bios[index][1].read())
    return [Cipher(end, *pair) for end, pair in zip(ends, bios, strict=True)]


@pytest.mark.parametrize("step", [1, 7, 1000, 1 << 20])
def test_no_complete_record_waits_for_later_bytes(step):
    sender, receiver = connect()
    messages = [b"a", b"b" * 100, b"c" * 40_000, b"d"]
    stream = b"".join(map(sender.encrypt, messages))
    received = [receiver.decrypt(stream[start : start + step]) for start in range(0, len(stream), step)]
    assert b"".join(received) == b"".join(messages)
