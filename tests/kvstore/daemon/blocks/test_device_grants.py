"""Grants on device memory end only once their window has quiesced."""

from dataclasses import replace
from random import Random

import pytest

from kvferry.clock import SystemClock
from kvferry.control import Receive
from kvferry.errors import CancelledByCallerError, PeerUnavailableError, ProtocolError
from kvferry.handoff import DataEndpoint, PagesReady
from kvferry.kvstore.daemon.blocks.device_grants import DeviceGrants
from kvferry.kvstore.daemon.blocks.ledger import GrantNumbers
from kvferry.transfer.protocol.wire import Identity
from kvferry.types import NodeAddress
from tests.support.daemons import FINGERPRINT, LAYOUT

CACHE = replace(LAYOUT, blocks=1 << 30)  # A record per block would not fit in memory.
WANTED = Receive("r", 8, (7, 3), 0, 60.0)


class Windows:
    has_writer = True

    def open_window(self, *_):
        pass

    def close_window(self, window):
        return not self.has_writer


@pytest.fixture
def settled():
    return []


@pytest.fixture
def windows():
    return Windows()


@pytest.fixture
def grants(windows, settled):
    identity = Identity(NodeAddress("d", "1"), CACHE, FINGERPRINT)
    return DeviceGrants(identity, DataEndpoint("h", "", "h:1"), GrantNumbers(Random(0)), SystemClock(), windows, settled.append)


def test_receive_into_gpu_memory_completes_only_once_the_peer_can_no_longer_write(grants, settled):
    grant = grants.receive(WANTED)
    grants.arrived(grant.grant, grant.epoch, PagesReady(0, CACHE.layers, 0, 8), 2 * CACHE.block_bytes)
    assert (grants.conclude(grant), settled, grant.checksum_every) == (False, [], 0)
    grants.quiet(grant.grant, grant.epoch)
    grants.revoke(grant.grant, grant.epoch, CancelledByCallerError("too late"))
    assert (grants.conclude(grant), settled) == (True, [grant.grant])
    assert grants.receive(WANTED).grant != grant.grant


@pytest.mark.parametrize("event", ["revoke", "peer_failed"])
def test_blocks_of_a_failed_incoming_transfer_stay_reserved_until_the_peer_can_no_longer_write_them(grants, settled, event):
    grant = grants.receive(WANTED)
    getattr(grants, event)(grant.grant, grant.epoch, CancelledByCallerError("aborted"))
    assert (grants.conclude(grant), settled) == (False, [])
    with pytest.raises(ProtocolError, match="another grant may write its blocks"):
        grants.receive(replace(WANTED, request="next", blocks=(3, 4)))
    grants.quiet(grant.grant, grant.epoch)
    assert settled == [grant.grant]
    with pytest.raises(CancelledByCallerError):
        grants.conclude(grant)


def test_cancelled_transfer_into_gpu_blocks_ends_at_once_if_no_peer_is_writing_to_them(grants, windows, settled):
    windows.has_writer = False
    grant = grants.receive(WANTED)
    grants.revoke(grant.grant, grant.epoch, CancelledByCallerError("aborted"))
    assert settled == [grant.grant]


def test_shutdown_fails_incoming_gpu_transfers_only_after_their_queue_pairs_are_destroyed(grants, settled):
    grant = grants.receive(WANTED)
    grants.close(error := PeerUnavailableError("recalled"))
    with pytest.raises(PeerUnavailableError, match="recalled"):
        grants.receive(replace(WANTED, blocks=(1, 2)))
    assert error.__traceback__ is None, "the stored error keeps no frames"
    assert not settled
    grants.settle_all()
    assert settled == [grant.grant]
    with pytest.raises(PeerUnavailableError):
        grants.conclude(grant)


@pytest.mark.parametrize(
    "change", [{"blocks": (7, 7)}, {"blocks": (7,)}, {"blocks": (7, CACHE.blocks)}, {"cached_tokens": 8}, {"cached_tokens": 1}]
)
def test_request_to_receive_kv_into_invalid_gpu_blocks_is_refused(grants, change):
    with pytest.raises(ProtocolError, match="cannot be received"):
        grants.receive(replace(WANTED, **change))
