"""Decides which of a node's keys stay in a directory that is full. Pure (no I/O).

New prefixes are the likeliest to be read, so a node makes room for them by withdrawing its oldest keys. A growing conversation
loses nothing by that, because a lookup needs only the last key that its holder has reported.
"""

from __future__ import annotations

from kvferry.keys import BlockKey
from kvferry.kvstore.directory.inventory import Inventory
from kvferry.kvstore.pool.key_map import create_key_map

# After a refusal, a node withdraws one in this many of its keys. Large nodes thus free the most, and all tend to equal shares.
_WITHDRAWN_SHARE = 8


class Selection:
    """The keys that a node wants in the directory. It passes those for which there is room to ``inventory``.

    Attributes:
        is_restricted: Whether to report only new blocks. :meth:`make_room` sets it, and the caller clears it to try the rest.
    """

    def __init__(self, inventory: Inventory) -> None:
        self.is_restricted = False
        self._inventory = inventory
        self._recent = create_key_map()  # The blocks that were stored while this object followed the pool, oldest first.
        self._older = create_key_map()  # The others that are reported. The last ones are withdrawn first.
        self._withheld = create_key_map()
        self._num_to_withdraw = 0

    def __contains__(self, key: BlockKey) -> bool:
        return key in self._recent or key in self._older or key in self._withheld

    def __len__(self) -> int:
        return len(self._recent) + len(self._older) + len(self._withheld)

    @property
    def num_withheld(self) -> int:
        return len(self._withheld)

    @property
    def is_withdrawing(self) -> bool:
        return self._num_to_withdraw > 0

    @property
    def can_restore(self) -> bool:
        return bool(self._withheld) and not self.is_restricted

    def add_recent(self, key: BlockKey) -> None:
        """Add the key of a block that was just stored, or make it the newest."""
        self._older.pop(key)
        self._withheld.pop(key)
        self._recent.append_all((key,), (b"",))
        self._inventory.update(key, is_stored=True)

    def add_older(self, key: BlockKey) -> None:
        """Add the key of a block of unknown age, unless it is known."""
        if key in self:
            return
        if self.is_restricted:
            self._withheld.put(key)
        else:
            self._older.put(key)
            self._inventory.update(key, is_stored=True)

    def discard(self, key: BlockKey) -> None:
        for keys in (self._recent, self._older, self._withheld):
            keys.pop(key)
        self._inventory.update(key, is_stored=False)

    def make_room(self) -> None:
        """React to a report that the directory has refused. Call :meth:`withdraw` afterwards, while ``is_withdrawing``."""
        self.is_restricted = True
        for key in self._older.list_newest(self._inventory.num_unreported):
            if self._inventory.is_queued(key):
                self._withhold(key)
        if num_waiting := self._inventory.num_unreported:
            num_keys = len(self._recent) + len(self._older)
            self._num_to_withdraw = max(num_keys // _WITHDRAWN_SHARE, min(num_waiting, num_keys // 2))

    def withdraw(self, max_keys: int) -> None:
        """Withdraw the next keys that :meth:`make_room` has asked for."""
        num_keys = min(max_keys, self._num_to_withdraw)
        self._num_to_withdraw -= num_keys
        keys = self._older.list_newest(num_keys)
        keys += self._recent.list_oldest(num_keys - len(keys))
        for key in keys:
            self._withhold(key)

    def restore(self, max_keys: int) -> None:
        """Report the keys again that were withheld last."""
        for key in self._withheld.list_newest(max_keys):
            self._withheld.pop(key)
            self.add_older(key)

    def count_rotations(self) -> list[int]:
        """Return the argument with which :meth:`rotate` visits every key once."""
        return [len(self._recent), len(self._older), len(self._withheld)]

    def rotate(self, num_left: list[int], max_keys: int) -> list[BlockKey]:
        """Return the next keys of a pass over all keys, and subtract them from ``num_left``. A whole pass keeps their order."""
        for index, keys in enumerate((self._recent, self._older, self._withheld)):
            if num_keys := min(max_keys, num_left[index]):
                num_left[index] -= num_keys
                oldest = keys.list_oldest(num_keys)
                keys.append_all(oldest, [b""] * len(oldest))
                return oldest
        return []

    def _withhold(self, key: BlockKey) -> None:
        self.discard(key)
        self._withheld.put(key)
