"""Passes a request's first output token from the prefill rank that samples it to the decode instance, with the KV.

The prefill rank sends the token as soon as it is in host memory, because going through its scheduler would delay it until a later
step. The decode rank reports the received token to its own scheduler.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any

from kvferry.workers.vllm.cache.groups import Groups
from kvferry.workers.vllm.compat import first_token as compat
from kvferry.workers.vllm.compat.types import VllmConfig
from kvferry.workers.vllm.first_token.messages import NO_TOKEN, Sampled, StepTokens, TokenOutcome, decode, encode
from kvferry.workers.vllm.identity.inputs import Adapters
from kvferry.workers.vllm.metadata import Load
from kvferry.workers.vllm.topology import Topology

Senders = Mapping[str, Callable[[bytes], None]]
"""Maps each prefill request to a thread-safe function that sends its encoded first token along with its KV.

The function must be called even if there is no token, because the hand-off cannot end until then.
"""


class RankTokens:
    """Passes each request's first output token from prefill to decode, along with its KV. Use it on the engine thread.

    Each rank has one of these objects. ``runner`` is the rank's vLLM model runner.

    Attributes:
        is_sender: Whether this rank sends the tokens. Only the rank whose sampler output vLLM uses does.
    """

    def __init__(self, engine: VllmConfig, groups: Groups, topology: Topology, runner: Any) -> None:
        self._vocab_size: int = engine.model_config.get_vocab_size()
        self._senders: Senders = {}
        self._settings: Mapping[str, str] = {}
        self._received: dict[str, Sampled | TokenOutcome] = {}
        self._is_enabled = (
            groups.transfers_last_token and not compat.find_obstacle(engine) and compat.check_runner(engine, runner)
        )
        self._batch = compat.LegacyBatch(runner) if self._is_enabled and compat.has_legacy_runner(engine) else None
        is_output_rank = topology.pp_rank == topology.pp_size - 1 and topology.tp_rank == topology.pcp_rank == 0
        self.is_sender = self._is_enabled and is_output_rank
        if self.is_sender:
            compat.watch_sampling(runner, self._take_callback)

    def prepare_batch(self, tokens: StepTokens | None) -> None:
        """Pass received first tokens to the V1 model runner. Call this before the runner adds a step's new requests."""
        if self._batch is not None and tokens is not None and tokens.adopted:
            self._batch.expect(tokens.adopted)

    def begin_step(self, tokens: StepTokens | None, senders: Senders) -> None:
        """Prepare to send the first tokens that this step samples. ``senders`` has a send function for each prefill."""
        # A hand-off stays open until its first token is sent. If the previous step did not run the sampler, complete its
        # hand-offs now with a message that says that there is no token.
        _send_tokens(self._senders, {}, {})
        self._senders = senders
        self._settings = {} if tokens is None else tokens.settings

    def receive(self, arrivals: Iterable[tuple[Load, bytes]], adapters: Adapters | None) -> None:
        """Record each request's first output token, which the prefill instance sampled and sent along with the KV."""
        for load, metadata in arrivals:
            if not self._is_enabled:
                self._received[load.request] = TokenOutcome.ENGINE
            elif load.adapter is not None and (adapters is None or load.adapter.id not in adapters.list_loaded()):
                # Discard the prefill instance's first token if this rank has not loaded the request's LoRA adapter yet. The
                # adapter's files could change before it does, and the rest of the output would then come from other weights.
                self._received[load.request] = TokenOutcome.ADAPTER
            else:
                self._received[load.request] = decode(metadata, self._vocab_size) or TokenOutcome.NOT_SENT

    def take_received(self) -> dict[str, Sampled | TokenOutcome]:
        received = self._received
        self._received = {}
        return received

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
