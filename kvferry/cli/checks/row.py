"""The result type of ``kvferry doctor`` checks. Pure."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum
from typing import Any

from kvferry.errors import KvferryError


class CheckState(Enum):
    """The outcome of a check: the feature works (OK), works with reduced performance (SLOW), or is unavailable (MISSING)."""

    OK = "ok"
    SLOW = "slow"
    MISSING = "missing"
    UNKNOWN = "unknown"
    """The setting is not visible from here, as in many pods."""


@dataclass(frozen=True, slots=True)
class Row:
    """The result of one check.

    Attributes:
        what: Name of the check. Scripts match it in ``--json`` output, so it must stay stable.
        why: The finding.
        hint: How to fix the problem, if there is one.
        needed: Whether a MISSING state makes the doctor fail.
        data: The finding as JSON values, for the checks that have some.
    """

    what: str
    state: CheckState
    why: str
    hint: str = ""
    needed: bool = False
    data: dict[str, Any] = field(default_factory=dict, hash=False)

    @property
    def prevents_serving(self) -> bool:
        return self.needed and self.state is CheckState.MISSING


def missing(what: str, error: KvferryError, about: str = "", *, needed: bool = False) -> Row:
    """Return a MISSING row that reports ``error``, preceded by the context in ``about``."""
    return Row(what, CheckState.MISSING, "; ".join(part for part in (about, error.what, error.why) if part), error.hint, needed)


def shown_bytes(size: int) -> str:
    """Format a byte count for display, such as ``1.5 GiB``."""
    for unit, name in ((1 << 30, "GiB"), (1 << 20, "MiB")):
        if size >= unit:
            return f"{size / unit:.1f} {name}"
    return f"{size / 1024:.0f} KiB"
