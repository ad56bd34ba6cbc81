"""Passes a request's first output token from the prefill rank that samples it to the decode instance, with the KV.

The prefill rank sends the token as soon as it is in host memory, because going through its scheduler would delay it until a later
step. The decode rank reports the received token to its own scheduler.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from kvferry.common.protocol.features import OptionalFeature
from kvferry.workers.vllm.compat import first_token as compat
from kvferry.workers.vllm.compat.names import Place
from kvferry.workers.vllm.compat.runtime import require_on_stack
from kvferry.workers.vllm.compat.types import VllmConfig
from kvferry.workers.vllm.handoff.loads import FinishedTransfers
from kvferry.workers.vllm.hooks.contexts import WorkerContext
from kvferry.workers.vllm.hooks.events import WorkerHooks
from kvferry.workers.vllm.hooks.steps import StepMetadata
from kvferry.workers.vllm.messages.first_token import NO_TOKEN, Sampled, TokenOutcome, decode, encode
from kvferry.workers.vllm.topology import Topology
from kvferry.workers.vllm.worker_side import RankReport, WorkerSide

Senders = Mapping[str, Callable[[bytes], None]]
"""Maps each prefill request to a thread-safe function that sends its encoded first token along with its KV.

The function must be called even if there is no token, because the hand-off cannot end until then.
"""


def start(context: WorkerContext) -> RankTokens | None:
    engine = context.setup.vllm_config
    if not context.setup.groups.transfers_last_token or compat.find_obstacle(engine):  # The scheduler reports these causes.
        return None
    runner = require_on_stack("WorkerBase").model_runner
    compat.check_runner(engine, runner)
    if compat.has_legacy_runner(engine):
        context.features.require(OptionalFeature.FIRST_TOKEN, Place.V1_RUNNER)
    return RankTokens(engine, context.topology, runner)


class RankTokens(WorkerHooks):
    """Passes each request's first output token from prefill to decode, along with its KV. Use it on the engine thread.

    Only the rank whose sampler output vLLM uses sends the tokens. ``runner`` is the rank's vLLM model runner.
    """

    def __init__(self, engine: VllmConfig, topology: Topology, runner: Any) -> None:
        self._vocab_size: int = engine.model_config.get_vocab_size()
        self._senders: Senders = {}
        self._settings: Mapping[str, str] = {}
        self._received: dict[str, Sampled | TokenOutcome] = {}
        self._batch = compat.LegacyBatch(runner) if compat.has_legacy_runner(engine) else None
        self._is_sender = topology.pp_rank == topology.pp_size - 1 and topology.tp_rank == topology.pcp_rank == 0
        self._side: WorkerSide
        if self._is_sender:
            compat.watch_sampling(runner, self._take_callback)

    def attach(self, side: WorkerSide) -> None:
        self._side = side
        if self._is_sender:
            side.agent.send_first_tokens()

    def prepare_batch(self, metadata: StepMetadata) -> None:
        """Pass received first tokens to the V1 model runner."""
        tokens = metadata.first_tokens
        if self._batch is not None and tokens is not None and tokens.adopted:
            self._batch.expect(tokens.adopted)

    def note_transfers(self, metadata: StepMetadata) -> None:
        """Prepare to send the first tokens that this step samples."""
        # A hand-off stays open until its first token is sent. If the previous step did not run the sampler, complete its
        # hand-offs now with a message that says that there is no token.
        _send_tokens(self._senders, {}, {})
        self._senders = self._side.agent.list_token_senders()
        self._settings = {} if metadata.first_tokens is None else metadata.first_tokens.settings

    def note_finished(self, transfers: FinishedTransfers) -> None:
        """Record each request's first output token, which the prefill instance sampled and sent along with the KV."""
        adapters = self._side.weights.adapters
        for load, metadata in transfers.first_tokens:
            if load.adapter is not None and (adapters is None or load.adapter.id not in adapters.list_loaded()):
                # Discard the prefill instance's first token if this rank has not loaded the request's LoRA adapter yet. The
                # adapter's files could change before it does, and the rest of the output would then come from other weights.
                self._received[load.request] = TokenOutcome.ADAPTER
            else:
                self._received[load.request] = decode(metadata, self._vocab_size) or TokenOutcome.NOT_SENT

    def take_report(self) -> RankReport | None:
        if not self._received:
            return None
        report = RankReport(first_tokens=self._received)
        self._received = {}
        return report

    def _take_callback(self) -> Callable[[Mapping[str, int]], None] | None:
        senders = self._senders
        self._senders = {}
        return partial(_send_tokens, senders, self._settings) if senders else None


def _send_tokens(senders: Senders, settings: Mapping[str, str], tokens: Mapping[str, int]) -> None:
    for request, send in senders.items():
        if request in settings and request in tokens:
            send(encode(Sampled(tokens[request], settings[request])))
        else:
            send(NO_TOKEN)
