"""Makes a resumed stream look unbroken: drops the events that the client has, and restores the IDs that it knows. Pure.

The patterns match the fields of all four APIs. Quotes inside JSON strings are escaped, so generated text cannot match.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from zlib import crc32

from kvferry.common.protocol.trails import Record

_ID = re.compile(rb'"(?:(?:item_|call_)?id|signature|created(?:_at)?(?=": ?\d))": ?("[^"\\]*"|\d+)')
# Only text is compared, so that a release of the engine that adds a field can resume the streams of the previous one.
_TEXT = re.compile(
    rb'"(?:content|text|delta|reasoning|reasoning_content|thinking|arguments|partial_json)": ?"([^"\\]*(?:\\.[^"\\]*)*)"'
)


class EventLog:
    """Follows the events of one response, of which the client already has those with the ``earlier`` records.

    The engine draws new IDs when it builds those events again. They appear in the same order, which tells what each replaces.

    Attributes:
        checksum: The CRC-32 of the events' text so far.
        num_repeats: The events that are still to come although the client has them.
        renamed: The client's value for each ID that differs from it, both as JSON text.
    """

    def __init__(self, earlier: Sequence[Record]) -> None:
        self.checksum = 0
        self.num_repeats = len(earlier)
        self.renamed: dict[bytes, bytes] = {}
        self._expected = earlier[-1].checksum if earlier else 0
        self._known = iter([each.encode() for record in earlier for each in record.ids])
        self._seen: set[bytes] = set()
        self._has_time = False

    @property
    def has_diverged(self) -> bool:
        """Whether the repeated events had other text than the client's. This is valid right after the last of them."""
        return self.checksum != self._expected

    def add(self, event: bytes) -> tuple[bytes, list[str]]:
        """Return an event with the client's IDs, or nothing if the client has it. Also return the IDs that are new."""
        self.checksum = crc32(b"".join(_TEXT.findall(event)), self.checksum)
        new_ids = []
        for value in _ID.findall(event):
            if value in self._seen or (self._has_time and value.isdigit()):
                continue
            self._seen.add(value)
            self._has_time |= value.isdigit()
            if (known := next(self._known, None)) is None:
                new_ids.append(value.decode(errors="replace"))
            elif known != value:
                self.renamed[value] = known
        if self.num_repeats:
            self.num_repeats -= 1
            return b"", new_ids
        return _ID.sub(self._rename, event) if self.renamed else event, new_ids

    def _rename(self, match: re.Match[bytes]) -> bytes:
        return match[0].removesuffix(match[1]) + self.renamed.get(match[1], match[1])
