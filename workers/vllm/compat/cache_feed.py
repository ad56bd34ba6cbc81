"""Reports the changes of vLLM's prefix cache to routers, through a route of its API servers.

The block pool's KV events go into a :class:`FeedLog`, to which routers subscribe.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any

from kvferry.common.protocol.features import OptionalFeature
from kvferry.common.waiting import shield
from kvferry.workers.engine_check import intercept
from kvferry.workers.features import report_off
from kvferry.workers.feed.log import FeedLog
from kvferry.workers.feed.route import add_feed_route, pull_updates
from kvferry.workers.vllm.compat.runtime import require_on_stack
from kvferry.workers.vllm.compat.types import BlockPool

# The name of the method that kvferry adds to vLLM's engine core, which the API server calls to get prefix cache changes.
_FEED_METHOD = "kvferry_request_cache_update"


def follow_pool(pool: BlockPool, windows: Sequence[int | None]) -> None:
    """Enable the block pool's KV events, and let API servers read them from the engine core that is being created.

    vLLM's own publisher still gets the events only if the operator has enabled them.
    """
    core = require_on_stack("EngineCore")
    follower = _PoolFollower(pool, windows)
    setattr(core, _FEED_METHOD, follower.request_update)


class _PoolFollower:
    """Intercepts the block pool's KV events, and logs them for routers before passing them on to vLLM."""

    def __init__(self, pool: BlockPool, windows: Sequence[int | None]) -> None:
        self._log = FeedLog(has_copies=True, group=windows.index(None) if None in windows else 0)
        self._is_published = pool.enable_kv_cache_events
        self._unpublished: list[Any] = []
        self._take_events = pool.take_events
        pool.enable_kv_cache_events = True
        intercept(pool, "take_events", self._take)
        if hasattr(pool, "reset_prefix_cache"):
            intercept(pool, "reset_prefix_cache", self._reset)
        if hasattr(pool, "emit_cached_block_events"):
            intercept(pool, "emit_cached_block_events", self._skip_repeats)

    def request_update(self, name: str) -> Future[bytes]:
        """Return a future of the next prefix cache update for the subscriber ``name``.

        The engine core keeps stepping meanwhile, and replies to the API server when the future completes.
        """
        update: Future[bytes] = Future()
        self._collect()
        self._log.request(name, update.set_result)
        return update

    def _collect(self, *, is_new: bool = True) -> None:
        events = self._take_events()
        if self._is_published:
            self._unpublished += events
        if events and is_new:
            self._log.apply(events)

    def _take(self, _: Callable[[], list[Any]]) -> list[Any]:
        self._collect()
        events = self._unpublished
        self._unpublished = []
        return events

    def _reset(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        result = original(*args, **kwargs)
        # Collect the KV event of the prefix cache's reset now, because an idle engine runs no step that would collect it.
        self._collect()
        return result

    def _skip_repeats(self, original: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        """Ignore the events that ``kv_cache_report_mode=full`` emits for cache hits, which would be counted as new blocks."""
        self._collect()
        original(*args, **kwargs)
        self._collect(is_new=False)


class _EngineCores:
    """Lets the HTTP route that reports the prefix cache to routers call vLLM's engine cores.

    This implements :class:`~kvferry.workers.feed.route.Schedulers` for the FastAPI application with ``state``.
    """

    def __init__(self, state: Any) -> None:
        self._state = state

    def count_ranks(self) -> int:
        client = getattr(getattr(self._state, "engine_client", None), "engine_core", None)
        if client is None or not (hasattr(client, "core_engines") and hasattr(client, "_call_utility_async")):
            report_off(OptionalFeature.CACHE_FEED, "the API server of this vLLM release cannot call each of its engine cores")
            return 0
        return len(client.core_engines)

    def is_stopping(self) -> bool:
        return bool(getattr(getattr(self._state, "server", None), "should_exit", False))

    def subscribe(self, rank: int, interval: float) -> AsyncGenerator[bytes, None]:
        return pull_updates(partial(self._request_update, rank), interval)

    async def _request_update(self, rank: int, name: str) -> bytes:
        """Return the next update of the engine core ``rank`` for the subscriber ``name``, or b"" if the call fails."""
        # Shield the call from cancellation, because vLLM logs an error if a result arrives for a cancelled call.
        return await shield(self._call(rank, name))

    async def _call(self, rank: int, name: str) -> bytes:
        client = self._state.engine_client.engine_core
        try:
            return bytes(await client._call_utility_async(_FEED_METHOD, name, engine=client.core_engines[rank]) or b"")
        except Exception:  # noqa: BLE001 - vLLM raises a plain Exception for a failed call, and others once its engine has died.
            return b""


def add_route(app: Any) -> None:
    """Add the route that reports each data-parallel engine's prefix cache to vLLM's FastAPI application."""
    add_feed_route(app, _EngineCores(app.state))
