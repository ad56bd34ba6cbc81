"""Remembers why the sidecar refused its engine. Routers never learn that engine's URL, so they cannot get the reason from it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from kvferry.common.redact import redact
from kvferry.errors import KvferryError, OverloadedError, PeerUnavailableError


class AttachRefusals:
    """The latest refusal for each pool, by name, until a worker attaches to it. Calls ``on_change`` after each change."""

    def __init__(self, on_change: Callable[[], None]) -> None:
        self._on_change = on_change
        self._reasons: dict[str, str] = {}

    def explain(self) -> str:
        """Return the reason of one refusal, or "". An engine's ranks are usually all refused for the same reason."""
        return self._reasons[min(self._reasons)] if self._reasons else ""

    def record(self, pool: str, error: KvferryError | None) -> None:
        """Record that ``pool`` has refused a worker, or has accepted one if ``error`` is None."""
        # These errors mean that the pool already has a worker, or that the worker will retry by itself.
        if isinstance(error, (OverloadedError, PeerUnavailableError)):
            return
        if error is not None:
            self._reasons[pool] = redact(str(error))
            self._on_change()
        elif self._reasons.pop(pool, None):
            self._on_change()

    @contextmanager
    def recording(self, pool: str) -> Iterator[None]:
        """Record a KvferryError in this context as a refusal, and raise it again."""
        try:
            yield
        except KvferryError as error:
            self.record(pool, error)
            raise

    def clear(self) -> None:
        self._reasons.clear()
        self._on_change()
