"""The data port owns a connection until its target has taken it."""

import socket
from unittest import mock

import pytest

from kvferry.kvstore.daemon.handoff import data_port
from kvferry.transfer.protocol.wire import StartTls, encode


@pytest.mark.parametrize("target", ["service", "pool"])
async def test_connection_is_closed_if_its_delivery_raises(target):
    fail = mock.Mock(side_effect=RuntimeError("cannot start a thread"))
    pool = mock.Mock()
    pool.state.generation_or_none.receiver.serve = fail
    accepted, peer = socket.socketpair()
    with accepted, peer:
        peer.sendall(encode(StartTls(target)))

        with pytest.raises(RuntimeError):
            await data_port._route(accepted, [pool], {"service": fail})

        assert accepted.fileno() == -1
