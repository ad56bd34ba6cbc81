"""A sender that waits for its receivers before it computes."""

import numpy as np
import pytest

from kvferry.errors import PeerUnavailableError
from tests.workers.conftest import random_kv


def test_sender_is_notified_of_waiting_receivers_and_either_side_can_cancel_the_handoff(connect):
    source = random_kv(4, 4)
    target = np.zeros_like(source)
    sender = connect().register(source)
    receiver = connect().register(target)
    for block in range(2):
        expected = sender.expect("reused")
        incoming = receiver.receive("reused", [block], sender.address, note=bytes([block]))
        assert expected.result() == bytes([block])
        outgoing = sender.send("reused", 1, reusable=True)
        outgoing.write([block])
        assert incoming.result() == outgoing.result()
    assert np.array_equal(target[:, :, :2], source[:, :, :2])

    receiver.notify("replica", [sender.address], b"early").result()
    assert sender.expect("replica").result() == b"early"

    declined = sender.expect("declined")
    withdrawn = receiver.receive("withdrawn", [3], sender.address)
    receiver.decline("declined", [sender.address])
    sender.withdraw("withdrawn")
    for job in (declined, withdrawn):
        with pytest.raises(PeerUnavailableError, match="has ended"):
            job.result()
