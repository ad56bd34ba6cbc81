"""Remembers why the sidecar refused its engine. Routers never learn that engine's URL, so they cannot get the reason from it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from kvferry.common.redact import redact
from kvferry.errors import KvferryError, OverloadedError, PeerUnavailableError


class AttachRefusals:
    """Remembers why each pool last refused to let an engine's worker attach, until the pool accepts a worker.

    ``on_change`` is called whenever a reason is recorded or cleared.
    """

    def __init__(self, on_change: Callable[[], None]) -> None:
        self._on_change = on_change
        self._reasons: dict[str, str] = {}

    def explain(self) -> str:
        """Return the reason of one refusal, or "". An engine's ranks are usually all refused for the same reason."""
        return self._reasons[min(self._reasons)] if self._reasons else ""

    def record(self, pool: str, error: KvferryError | None) -> None:
        """Record that ``pool`` has refused a worker, or has accepted one if ``error`` is None."""
        # Do not report an attach failure if the pool already has a worker, or if the refused worker will retry by itself.
        if isinstance(error, (OverloadedError, PeerUnavailableError)):
            return
        if error is not None:
            self._reasons[pool] = redact(str(error))
            self._on_change()
        elif self._reasons.pop(pool, None):
            self._on_change()

    @contextmanager
    def recording(self, pool: str) -> Iterator[None]:
        """Record a KvferryError in this context as the reason why ``pool`` refused to attach a worker, and re-raise it."""
        try:
            yield
        except KvferryError as error:
            self.record(pool, error)
            raise

    def clear(self) -> None:
        self._reasons.clear()
        self._on_change()
