"""Describes the routes that an engine has and the router does not serve, so that a caller learns why and what to do. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from kvferry.errors import NotFoundError

ASK_EACH_INSTANCE = "Send it to each instance directly; /ready lists them."


@dataclass(frozen=True, slots=True)
class Refusal:
    """Routes that are refused for one reason, with any method.

    Attributes:
        paths: The paths as the engine declares them. ``{name}`` matches one segment.
        why: A clause, such as "it changes the state of one instance".
        hint: A sentence that says what to do instead.
    """

    paths: tuple[str, ...]
    why: str
    hint: str

    def build_error(self, path: str) -> NotFoundError:
        """Return the error for one of ``paths``. Its status is 404, by which clients detect that a server lacks a feature."""
        return NotFoundError(f"the router does not serve {path}", why=self.why, hint=self.hint)


def index_by_path(refusals: Iterable[Refusal]) -> dict[str, Refusal]:
    return {path: refusal for refusal in refusals for path in refusal.paths}
