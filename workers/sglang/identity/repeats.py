"""Decides whether ``weight_version`` still identifies the weights after an update that has failed or was repeated. Pure.

An update that keeps the version normally makes the weights unidentified. But a trainer repeats a call that SGLang has refused or
that has timed out, and may do so on all instances. A checksum of the loaded weights tells that from reusing a version.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto


class Outcome(Enum):
    UNCHANGED = auto()
    """The weights are those that the version has named before."""
    NAMED = auto()
    """The version now names the new weights."""
    UNIDENTIFIED = auto()


@dataclass(slots=True)
class Update:
    """One call that loads weights, or all the calls of a session. The first three attributes are from before it.

    Attributes:
        has_loaded: Some call has loaded its weights, even if SGLang has then refused to flush its cache.
        is_named: Such a call had a ``weight_version``.
        has_failed: The latest call has failed to load its weights.
    """

    version: str
    stale_version: str | None
    num_updates: int
    has_loaded: bool = False
    is_named: bool = False
    has_failed: bool = False


class NamedWeights:
    """Remembers which weights each version has named. A checksum is None if the weights could not be read."""

    def __init__(self) -> None:
        self.version: str | None = None
        self._checksums: dict[str, int | None] = {}
        self._incomplete_version: str | None = None  # A failed session has set it, so it has never named any weights.

    def record(self, version: str, checksum: int | None) -> None:
        self.version = version
        self._checksums[version] = checksum
        self._incomplete_version = None

    def matches(self, version: str, checksum: int | None) -> bool:
        return checksum is not None and version == self.version and checksum == self._checksums[version]

    def is_free_for(self, version: str, checksum: int | None) -> bool:
        """Return False if ``version`` is known to have named other weights, whose KV the stores may have under it."""
        return checksum is None or self._checksums.get(version) in (None, checksum)

    def judge(self, update: Update, version: str, checksum: int | None, *, all_match: bool, all_free: bool) -> Outcome:
        """Return the outcome of an update that has left ``version``.

        ``all_match`` is :meth:`matches` on all ranks, and ``all_free`` is :meth:`is_free_for`.
        """
        if all_match and (update.is_named or not update.has_loaded):
            return Outcome.UNCHANGED
        is_new = version != update.version
        if update.has_failed:
            if is_new:
                self._incomplete_version = version
            return Outcome.UNIDENTIFIED
        if all_free and (is_new or (update.is_named and version == self._incomplete_version)):
            self.record(version, checksum)
            return Outcome.NAMED
        return Outcome.UNIDENTIFIED
