"""Reports the changes of vLLM's prefix cache to routers, through a route of its API servers.

The block pool's KV events go into a :class:`FeedLog`, to which routers subscribe. Routers of earlier kvferry releases poll a
:class:`~kvferry._released.vllm.cache_log.CacheLog` instead, which exists only if the engine starts its own sidecar.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Sequence
from concurrent.futures import Future
from functools import partial
from typing import TYPE_CHECKING, Any

from kvferry._released.vllm.cache_log import CacheLog
from kvferry.common.protocol.cache_changes import PATH
from kvferry.common.protocol.features import OptionalFeature
from kvferry.common.waiting import shield
from kvferry.workers.engine_check import intercept
from kvferry.workers.features import report_off
from kvferry.workers.feed.log import FeedLog
from kvferry.workers.feed.route import add_feed_route, pull_updates
from kvferry.workers.vllm.compat.runtime import require_on_stack
from kvferry.workers.vllm.compat.types import BlockPool, VllmConfig

if TYPE_CHECKING:
    from kvferry.workers.vllm.roles.scheduler import SchedulerContext

__all__ = ["add_route", "follow_pool", "has_feed"]

# The names of the methods that kvferry adds to vLLM's engine core, which the API server calls to get prefix cache changes.
_POLL_METHOD = "kvferry_read_cache"
_FEED_METHOD = "kvferry_request_cache_update"


def has_feed(engine: VllmConfig) -> bool:
    """Return whether routers of earlier kvferry releases can poll this engine for changes of its prefix cache.

    They can if the engine starts its own sidecar. Otherwise they read vLLM's KV events.
    """
    settings = engine.kv_transfer_config.kv_connector_extra_config
    children = [child.get("kv_connector_extra_config") or {} for child in settings.get("connectors", ())]
    return any("sidecar" in each for each in (settings, *children))


def start_feed(context: SchedulerContext) -> None:
    follow_pool(context.block_pool, context.setup.groups.windows, is_polled=has_feed(context.setup.vllm_config))


def follow_pool(pool: BlockPool, windows: Sequence[int | None], *, is_polled: bool = True) -> None:
    """Enable the block pool's KV events, and let API servers read them from the engine core that is being created.

    vLLM's own publisher still gets the events only if the operator has enabled them.
    """
    core = require_on_stack("EngineCore")
    follower = _PoolFollower(pool, windows, is_polled=is_polled)
    setattr(core, _POLL_METHOD, follower.read_changes)
    setattr(core, _FEED_METHOD, follower.request_update)


class _PoolFollower:
    """Intercepts the block pool's KV events, and logs them for routers before passing them on to vLLM."""

    def __init__(self, pool: BlockPool, windows: Sequence[int | None], *, is_polled: bool) -> None:
        self._log = FeedLog(has_copies=True, group=windows.index(None) if None in windows else 0)
        self._polled_log = CacheLog(len(pool.blocks), windows) if is_polled else None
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

    def read_changes(self, after: str) -> bytes | None:
        self._collect()
        return self._polled_log.read(after) if self._polled_log else None

    def _collect(self, *, is_new: bool = True) -> None:
        events = self._take_events()
        if self._is_published:
            self._unpublished += events
        if events and is_new:
            self._log.apply(events)
            if self._polled_log:
                self._polled_log.apply(events)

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
        return pull_updates(partial(self.call, _FEED_METHOD, rank), interval)

    async def call(self, method: str, rank: int, argument: str) -> bytes:
        """Call ``method`` on the engine core ``rank``. Return its result, or b"" if it returns nothing or the call fails."""
        # Shield the call from cancellation, because vLLM logs an error if a result arrives for a cancelled call.
        return await shield(self._call(method, rank, argument))

    async def _call(self, method: str, rank: int, argument: str) -> bytes:
        client = self._state.engine_client.engine_core
        try:
            return bytes(await client._call_utility_async(method, argument, engine=client.core_engines[rank]) or b"")
        except Exception:  # noqa: BLE001 - vLLM raises a plain Exception for a failed call, and others once its engine has died.
            return b""


def add_route(app: Any) -> None:
    """Add the routes that report each data-parallel engine's prefix cache to vLLM's FastAPI application."""
    from starlette.responses import Response  # type: ignore[import-not-found, unused-ignore]  # vLLM installs Starlette.

    cores = _EngineCores(app.state)

    async def serve_poll(request: Any) -> Any:
        rank = request.query_params.get("rank", "0")
        if not (rank.isdecimal() and len(rank) < 9 and int(rank) < cores.count_ranks()):
            return Response(status_code=404)
        changes = await cores.call(_POLL_METHOD, int(rank), request.query_params.get("after", "")[:64])
        return Response(changes, media_type="application/msgpack") if changes else Response(status_code=404)

    app.add_route(PATH, serve_poll, methods=["GET"], include_in_schema=False)
    add_feed_route(app, cores)
