"""Lets a rank whose blocks suit only its own tensor-parallel size also hand off to and from other sizes.

Such a rank, as in a model with recurrent states, has a second staging pool in the packed format of the ``reshard`` setting. A
prefill rank does not know its reader, so it offers each prompt in both pools. The decode rank chooses by the two sizes, and the
end of one offer withdraws the other. Equal sizes thus keep their direct paths. The price is a part of the staging memory, and a
second set of messages to the sidecar.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection
from concurrent.futures import Future
from dataclasses import replace
from functools import partial
from typing import Any

from kvferry.control import RESHARDING_OFFSET
from kvferry.errors import DeadlineExceededError, KvferryError
from kvferry.keys import Fingerprint
from kvferry.layout import Layout
from kvferry.node import HandoffFormat
from kvferry.types import DevicePath, RequestId
from kvferry.workers.device.slots import MIN_SLOTS
from kvferry.workers.vllm.handoff.agent import TransferAgent
from kvferry.workers.vllm.handoff.device_cache import DeviceCache
from kvferry.workers.vllm.handoff.loads import FinishedTransfers
from kvferry.workers.vllm.metadata import Load, StepPlan
from kvferry.workers.vllm.settings import Settings

# The second pool gets the smaller part of ``staging_bytes``, because packed KV is staged only once it has been requested.
_SECONDARY_FRACTION = 0.25


def divide_staging(settings: Settings, primary: Layout, secondary: Layout) -> tuple[Settings, Settings] | None:
    """Return the settings of a rank's two staging pools, or None if ``settings`` allow only one."""
    if settings.socket_dir is None:
        return None
    secondary_bytes = max(int(settings.staging_bytes * _SECONDARY_FRACTION), MIN_SLOTS * secondary.block_bytes)
    primary_bytes = settings.staging_bytes - secondary_bytes
    if primary_bytes < MIN_SLOTS * primary.block_bytes:
        return None
    packed = replace(settings, staging_bytes=secondary_bytes, gpudirect=False, device_path=DevicePath.STAGED)
    return replace(settings, staging_bytes=primary_bytes), packed


class ReshardingAgent(TransferAgent):
    """A rank's agent that also drives a second one, for the staging pool ``staging``, whose format has ``fingerprint``.

    The other arguments are those of :class:`TransferAgent`.
    """

    def __init__(self, staging: DeviceCache, fingerprint: Fingerprint, *args: Any, local_rank: int, **kwargs: Any) -> None:
        super().__init__(*args, local_rank=local_rank, **kwargs)
        self._staging = staging
        self._secondary = TransferAgent(
            self._settings,
            replace(self._worker, layout=staging.pool_layout, fingerprint=fingerprint, device_path=""),
            local_rank=local_rank,
            topology=self._topology,
            device_cache=staging,
            rank_offset=RESHARDING_OFFSET,
        )
        self._announce(fingerprint)
        # The offers that have ended, each with its agent and whether it was read.
        self._ended: deque[tuple[TransferAgent, RequestId, bool]] = deque()
        self._half_sent: set[RequestId] = set()  # The finished requests whose blocks only one agent has released.
        for agent in (self, self._secondary):
            agent._offers.on_end = partial(self._note_end, agent)

    def start(self) -> None:
        self._secondary.start()
        super().start()  # This announces the engine, so it comes last.

    def close(self) -> None:
        self._secondary.close()
        self._staging.use(None, None)
        super().close()

    def relocate_secondary(self) -> None:
        """Move the second staging pool into the current sidecar's shared memory. Call this before each step."""
        connection = self._secondary.connection
        attachment = connection.select_session()
        if attachment is not connection.attachment:
            self._staging.use(attachment, None)
            connection.use(attachment)

    def change_secondary_fingerprint(self, fingerprint: Fingerprint) -> None:
        """Attach the second pool again. The next :meth:`change_fingerprint` announces its new fingerprint to the routers."""
        self._secondary.change_fingerprint(fingerprint)
        self._announce(fingerprint)

    def begin(self, plan: StepPlan) -> None:
        self._withdraw_unneeded()
        super().begin(plan)
        # The first agent's declines and renewals go to both pools of each prefill rank.
        self._secondary.begin(replace(plan, declined=(), renewed=()))

    def send_first_tokens(self) -> None:
        super().send_first_tokens()
        self._secondary.send_first_tokens()

    def list_token_senders(self) -> dict[str, Callable[[bytes], None]]:
        others = self._secondary.list_token_senders()
        return {request: partial(_send_twice, send, others[request]) for request, send in super().list_token_senders().items()}

    def abandon_prefills(self) -> None:
        super().abandon_prefills()
        self._secondary.abandon_prefills()

    def load(self, loads: Collection[Load]) -> None:
        unchanged = []
        resharded = []
        for load in loads:
            sharding = load.source.resharding
            if sharding is None or sharding.tp_size == self._topology.tp_size:
                unchanged.append(load)
            else:
                source = replace(load.source, sharding=sharding, dp_rank=RESHARDING_OFFSET + (load.source.dp_rank or 0))
                num_cached = load.cached_tokens // self._block_tokens
                resharded.append(replace(load, source=source, cached_tokens=num_cached * self._secondary._block_tokens))
        if unchanged:
            super().load(unchanged)
        if resharded:
            self._secondary.load(resharded)

    def note_step(self) -> None:
        super().note_step()
        self._secondary.note_step()

    def end(self) -> list[Future[None]]:
        return super().end() + self._secondary.end()

    def wait_for_loads(self) -> None:
        super().wait_for_loads()
        self._secondary.wait_for_loads()

    @property
    def may_have_finished(self) -> bool:
        return super().may_have_finished or self._secondary.may_have_finished

    def take_finished(self, finished: Collection[str]) -> FinishedTransfers:
        self._withdraw_unneeded()
        ours = super().take_finished(finished)
        theirs = self._secondary.take_finished(finished)
        by_one = ours.sent ^ theirs.sent
        sent = (ours.sent & theirs.sent) | (by_one & self._half_sent)
        self._half_sent ^= by_one
        return FinishedTransfers(
            sent,
            ours.received | theirs.received,
            ours.failed | theirs.failed,
            ours.num_loaded + theirs.num_loaded,
            ours.reports + theirs.reports,
            ours.held + theirs.held,
            ours.checksums | theirs.checksums,
            ours.first_tokens + theirs.first_tokens,
        )

    def _announce(self, fingerprint: Fingerprint) -> None:
        layout = replace(self._staging.pool_layout, blocks=0)
        self._worker = replace(self._worker, resharded_format=HandoffFormat(layout, fingerprint))

    def _note_end(self, agent: TransferAgent, request: RequestId, error: KvferryError | None) -> None:
        # An offer that has expired or lost its pool says nothing about the other one, which may be in use.
        has_expired = isinstance(error, DeadlineExceededError)
        if error is None or (agent.has_sidecar() and not has_expired):
            self._ended.append((agent, request, error is None))

    def _withdraw_unneeded(self) -> None:
        while self._ended:
            agent, request, was_read = self._ended.popleft()
            other = self._secondary if agent is self else self
            other._offers.withdraw(request)
            if was_read:  # The next reader is probably like this one, and one that reshards has no use for staged blocks.
                self._offers.prefetches = agent is self


def _send_twice(first: Callable[[bytes], None], second: Callable[[bytes], None], token: bytes) -> None:
    first(token)
    second(token)
