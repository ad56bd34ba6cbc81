"""Carries the state of the ranks' weights through the engine core to the API server's ``/health``, where routers read it.

The ranks' reports to the scheduler do not suffice, because they need a step. An idle engine runs none, and one whose update has
failed would crash in it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

from msgspec.structs import replace

from kvferry.common.protocol.features import OptionalFeature
from kvferry.common.protocol.wanted_weights import CONTROL_PATH
from kvferry.common.protocol.weight_status import WEIGHTS_HEADER, WeightStatus, parse_weight_status
from kvferry.workers.features import report_on
from kvferry.workers.resume.asgi import App, Message, Receive, Send, add_header
from kvferry.workers.vllm.identity.weights import PENDING, EngineWeights, WeightIdentity, combine_identities, unknown

log = logging.getLogger(__name__)

# An engine core responds only between steps. After this time, /health reports the previous response instead.
_WAIT_SECONDS = 0.05
# The routes after which the engine may serve with other weights.
_UPDATE_PATHS = (CONTROL_PATH, "/collective_rpc", "/finish_weight_update", "/resume", "/wake_up")


class RankStatus(NamedTuple):
    identity: WeightIdentity
    failure: str


class CoreStatus:
    """Keeps an engine core's weight status. It calls ``read_ranks`` only if the weights may have changed."""

    def __init__(self, weights: EngineWeights, read_ranks: Callable[[], list[RankStatus]], *, accepts_any_version: bool) -> None:
        self._weights = weights
        self._read_ranks = read_ranks
        self._status = WeightStatus(accepts_any_version=accepts_any_version)
        # Each rank increments a counter when its weights change. These were the counters when the status was last refreshed. None
        # forces a refresh.
        self._sequences: tuple[int, ...] | None = None
        self._has_rpc_failed = False
        self._may_be_broken = False  # A call has failed since the last request arrived.

    def run_rpc(self, collective_rpc: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Run a ``collective_rpc`` that an operator has requested, and invalidate the cached status of the model's weights.

        Any such call may change the weights.
        """
        self._sequences = None
        self._has_rpc_failed = False
        try:
            return collective_rpc(*args, **kwargs)
        except BaseException:
            self._has_rpc_failed = True
            self._may_be_broken = True
            raise

    def find_failure(self) -> str:
        """Return how a weight update has left the model unusable, if one has. This calls the ranks only after a failed call."""
        if self._may_be_broken or self._status.failure:
            self.read()
            self._may_be_broken = False
        return self._status.failure

    def read(self) -> str:
        """Return the status of the engine's model weights, encoded for the ``/health`` response that routers read."""
        if self._sequences != self._weights.view.sequences:
            self._sequences = self._weights.view.sequences
            self._refresh()
        return self._status.encode()

    def _refresh(self) -> None:
        try:
            ranks = self._read_ranks()
            identity = combine_identities([rank.identity for rank in ranks])
            failure = max(rank.failure for rank in ranks)
        except Exception:
            # Reading the ranks' status can raise any error. After a collective RPC has failed on several ranks, vLLM may leave
            # their responses unread, and return them as the results of later RPCs.
            log.exception("the ranks did not report the state of their weights")
            identity = unknown("the ranks did not report")
            failure = "the ranks do not respond properly since a call failed" if self._has_rpc_failed else self._status.failure
        if identity == PENDING:
            self._sequences = None
        if identity.salt is not None:  # The scheduler would withdraw its report only at the next step.
            report_on(OptionalFeature.WEIGHT_IDENTITY)
        self._status = replace(identity.status, failure=failure, accepts_any_version=self._status.accepts_any_version)


class WeightStatusMiddleware:
    """Adds the weight status to ``/health``. ``read_cores`` returns the encoded status of each data-parallel engine.

    A failed update does not fail ``/health``, because a liveness probe would restart an instance that another update can repair.
    """

    def __init__(self, app: App, read_cores: Callable[[], Awaitable[list[str]]]) -> None:
        self._app = app
        self._read_cores = read_cores
        self._status = WeightStatus()
        self._read_at: float | None = None
        self._reading: asyncio.Task[None] | None = None
        self._num_update_calls = 0
        self._confirmed = "", 0  # The version that the engines last confirmed, and the number of update calls before that.

    async def has_weights(self, version: str) -> bool:
        """Return whether the engines have a version. This waits for their step only if that may have changed."""
        question = version, self._num_update_calls
        if self._confirmed == question and self._status.name == version:
            return True
        await self._read()
        self._confirmed = question
        return self._status.name == version

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        if scope["type"] == "http" and scope["path"].endswith(_UPDATE_PATHS):
            await self._serve_update(scope, receive, send)
            return
        if scope["type"] == "http" and scope["path"].endswith("/health"):
            if self._reading is None or self._reading.done():
                self._reading = asyncio.create_task(self._read())
            await asyncio.wait([self._reading], timeout=_WAIT_SECONDS)
            age = None if self._read_at is None else asyncio.get_running_loop().time() - self._read_at
            send = add_header(send, WEIGHTS_HEADER, replace(self._status, age_seconds=age).encode())
        await self._app(scope, receive, send)

    async def _serve_update(self, scope: Message, receive: Receive, send: Send) -> None:
        self._num_update_calls += 1
        try:
            await self._app(scope, receive, send)
        finally:
            self._num_update_calls += 1

    async def _read(self) -> None:
        cores = [parse_weight_status(each) for each in await self._read_cores()]
        if not cores:
            return
        versions = {core.version for core in cores}
        version = versions.pop() if len(versions) == 1 else ""
        checkpoints = {core.checkpoint for core in cores}
        checkpoint = checkpoints.pop() if len(checkpoints) == 1 else ""
        self._status = replace(cores[0], version=version, checkpoint=checkpoint, failure=max(core.failure for core in cores))
        self._read_at = asyncio.get_running_loop().time()
