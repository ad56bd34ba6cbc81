"""The recent prompts of all routers, so that a miss has the same cause whichever router served the earlier turn. Pure.

Routers send each other a note when a request is dispatched, and again when its outcome is known. Notes have hashes, not text.
"""

from __future__ import annotations

from array import array
from collections import Counter, OrderedDict
from collections.abc import Callable
from functools import cached_property

import msgspec
from msgspec.structs import replace

from kvferry.router.misses.diagnostics import Sent, SentPrompts
from kvferry.router.misses.memory import PromptMemory, Visit, read_part_hashes

_MAX_UNSENT = 1024
_MAX_OPEN = 16384
_MAX_INSTANCES = 16384
_NOTE_BYTES = 300


class Note(msgspec.Struct, omit_defaults=True, gc=False):
    """News of the sender's request ``number``. Routers of other releases read it, so only add optional fields.

    Attributes:
        journal: See :meth:`PromptMemory.pack_journal`. Only a request's first note has it.
        sizes: Those of its parts, if a later request may name it. ``scope`` is then that of :class:`Sent`.
        response_key: Its key in :class:`SentPrompts`, once its response has an ID.
    """

    number: int
    visit: Visit
    journal: bytes = b""
    sizes: bytes = b""
    scope: int = 0
    response_key: int = 0


class PromptHistory:
    """One router's copy.

    Attributes:
        seed: Keys the hashes. Notes are useful only between routers with the same one.
        on_note: Is called when there are notes to send. Without it, none are kept.
    """

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.sent = SentPrompts()
        self.on_note: Callable[[], None] | None = None
        self._last_number = 0
        self._unsent: OrderedDict[int, Note] = OrderedDict()
        self._open: OrderedDict[tuple[str, int], tuple[Visit, Sent | None]] = OrderedDict()  # By router and number.
        self._num_computed = Counter[str]()  # By instance, for all routers.
        self._num_foreign = Counter[str]()  # The other routers' part.

    @cached_property
    def memory(self) -> PromptMemory:
        return PromptMemory()

    def count_foreign(self, instance: str) -> int:
        """Return the tokens that an instance has computed for other routers."""
        return self._num_foreign.get(instance, 0)

    def note_dispatch(self, visit: Visit, sent: Sent | None) -> int:
        """Share the prompt that was just added to ``memory``, and return its number."""
        self._last_number += 1
        if self.on_note is not None:
            note = self._open_note(self._last_number, visit)
            note.journal = self.memory.pack_journal()
            if sent is not None:
                note.sizes = sent.sizes.tobytes()
                note.scope = sent.scope
            self.on_note()
        return self._last_number

    def note_change(self, number: int, visit: Visit, response_key: int = 0) -> None:
        """Share a request's visit again."""
        if self.on_note is None:
            return
        note = self._open_note(number, visit)
        note.response_key = response_key or note.response_key
        if visit.is_finished:
            self._set_computed(visit.instance, visit.num_computed)
        self.on_note()

    def take_notes(self, max_bytes: int, clock_offset: float) -> list[Note]:
        """Return the oldest unsent notes. ``clock_offset`` converts this router's time to the fleet's."""
        notes = []
        while self._unsent and max_bytes > 0:
            _, note = self._unsent.popitem(last=False)
            visit = note.visit
            note.visit = replace(visit, ready_at=visit.ready_at + clock_offset, used_at=visit.used_at + clock_offset)
            notes.append(note)
            max_bytes -= _NOTE_BYTES + len(note.journal) + len(note.sizes)
        return notes

    def receive(self, router: str, note: Note, clock_offset: float) -> None:
        """Apply another router's note. Raises ValueError if it is malformed."""
        key = (router, note.number)
        if note.journal:
            self.memory.replay(note.journal, note.visit)
            self._open[key] = (note.visit, _read_sent(note))
            if len(self._open) > _MAX_OPEN:
                self._open.popitem(last=False)
        if key not in self._open:
            return
        visit, sent = self._open[key]
        for name in Visit.__struct_fields__:  # Later requests may already refer to the visit.
            setattr(visit, name, getattr(note.visit, name))
        visit.ready_at -= clock_offset
        visit.used_at -= clock_offset
        if sent is not None and note.response_key:
            self.sent.put(note.response_key, sent)
        if visit.is_finished:
            del self._open[key]
            self._num_foreign[visit.instance] += visit.count_computed()
            self._set_computed(visit.instance, self._num_computed[visit.instance] + visit.count_computed())
        visit.num_computed = self._num_computed[visit.instance]

    def _open_note(self, number: int, visit: Visit) -> Note:
        if len(self._unsent) > _MAX_UNSENT:  # The directory is down.
            self._unsent.popitem(last=False)
        return self._unsent.setdefault(number, Note(number, visit))

    def _set_computed(self, instance: str, num_tokens: int) -> None:
        self._num_computed[instance] = num_tokens
        if len(self._num_computed) > _MAX_INSTANCES:
            oldest = next(iter(self._num_computed))
            del self._num_computed[oldest]
            del self._num_foreign[oldest]


def _read_sent(note: Note) -> Sent | None:
    if not note.sizes:
        return None
    hashes = read_part_hashes(note.journal)
    sizes = array("Q", note.sizes)
    if len(hashes) != len(sizes):
        raise ValueError("each part needs a hash and a size")
    return Sent(note.visit, note.scope, hashes, sizes)
