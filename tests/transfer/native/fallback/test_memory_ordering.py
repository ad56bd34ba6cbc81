"""Python's users of shared memory put a fence between data and the word that publishes it, as a weakly ordered CPU needs."""

import contextlib
import mmap
import os

from kvferry.transfer.exchange import marks
from kvferry.transfer.native.fallback import doorbell, ring
from kvferry.transfer.native.fallback.frames import Command, Kind

HEAD = 64
TAIL = 128
FIRST_SLOT = 4096


@contextlib.contextmanager
def recording(monkeypatch, module, fds):
    """Yield a list that gets, at each fence, whether the head, the tail and the first slot of the ring have been written."""
    states = []
    with mmap.mmap(fds[0], 0) as memory:
        monkeypatch.setattr(module, "memory_fence", lambda: states.append([memory[at] != 0 for at in (HEAD, TAIL, FIRST_SLOT)]))
        yield states
    for fd in fds:
        os.close(fd)


def test_notification_ring_uses_memory_fences_between_accessing_an_entry_and_updating_its_indices(monkeypatch):
    fds = doorbell.create_doorbell(4)
    with recording(monkeypatch, doorbell, fds) as states:
        bell = doorbell.Doorbell(*fds)
        bell.ring(1, 0, 1, 0, 1, 0)
        assert states == [[False, False, False], [False, False, True], [True, False, True]]
        states.clear()
        assert bell.drain(0)
        assert states == [[True, False, True]] * 2


def test_ring_buffer_has_a_memory_fence_between_accessing_an_entry_and_advancing_its_index(monkeypatch):
    fds = ring.create_ring()
    with recording(monkeypatch, ring, fds) as states, contextlib.closing(ring.Ring(fds[0])) as mapped:
        ring.CommandWriter(mapped).put(Command(Kind.BYE), b"")
        assert states == [[False, False, False], [False, False, True]]
        states.clear()
        assert ring.CommandReader(mapped).take()
        assert states == [[True, False, True]] * 2


def test_shared_flag_that_revokes_memory_access_is_written_before_a_fence_and_read_after_one(monkeypatch):
    with contextlib.closing(marks.Marks()) as shared, mmap.mmap(shared.fd, 0) as memory:
        seen = []
        monkeypatch.setattr(marks, "memory_fence", lambda: seen.append(memory[8]))
        shared.revoke(1)
        assert seen[-1] == 1
        monkeypatch.setattr(marks, "memory_fence", lambda: memory.__setitem__(16, 2))  # The rank's mark arrives only now.
        assert shared.is_revoked(2)
