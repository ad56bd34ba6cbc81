"""Accounts for a dispatched request on its instances and links. Pure."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from enum import Enum

from kvferry.router.estimates.lengths import Responses
from kvferry.router.estimates.stalls import Stream
from kvferry.router.fleet.instances import Pair
from kvferry.router.fleet.records import Record
from kvferry.router.scheduling.forecast import Forecast, Prediction, PrefillPlan
from kvferry.router.scheduling.network import Transfer
from kvferry.router.scheduling.training import Training

# The longest pause of a stream that moves. After that, its client gets what the source has generated meanwhile.
MOVE_SECONDS = 4.0
# Progress on a response that does not stream shows only at its end, or in a report, which may lag by this much.
_REPORT_LAG_SECONDS = 0.5


class Progress(Enum):
    __hash__ = object.__hash__  # Enum's own hash is Python code, which is slower.

    DISPATCHED = "dispatched"
    PREFILL_DONE = "prefill_done"
    TRANSFER_DONE = "transfer_done"
    FIRST_TOKEN = "first_token"  # noqa: S105
    FINISHED = "finished"


class Flight:
    """One attempt of a request. Only :meth:`finish` must be called; the other reports may be missing, repeated or reordered.

    Attributes:
        fetch: Whether the prefill may read a prefix from another instance's store.
        had_prefills: Whether prefill instances were available, so that a local prefill was the policy's choice.
        decode_hit_weight: The number of requests in flight that a full hit on the receiver of the hand-off outweighs.
        prefill_hit_weight: The same where the prompt is computed.
        times: When each kind of progress was reported.
        holds_prefill: Whether it counts as load on the prefill side.
        is_mirrored: Whether it belongs to another router.
        on_report: Called with the name and the numbers of each report that has an effect.
        lag: How much later the next report of a mirrored flight arrives than its dispatch did. It is negative if the dispatch
            was late. Its mirror sets this.
        queued_seconds: By how much its prefill lengthens its instance's queue.
        recall: Its owner may set this to a function that restarts the request on an instance, and returns whether it did.
        attempt_id: Its owner may set this to the ID by which the engine reports that the request waits.
        decode_sent_at: Its owner may set this to the time at which it sent the decode request of a hand-off.
        stalled_origin: The instance from which the request was recalled, if that stood still. The request may be the cause.
        is_complete: It has finished with its whole response.
    """

    def __init__(
        self,
        forecast: Forecast,
        prediction: Prediction,
        runners_up: Sequence[Prediction],
        observe: Callable[[Progress, Flight, float], None],
        *,
        fetch: bool,
        reason: str,
        had_prefills: bool,
        is_mirrored: bool = False,
    ) -> None:
        self.is_mirrored = is_mirrored
        self.on_report: Callable[..., None] = lambda *_: None
        self.lag = 0.0
        self.recall: Callable[[Record], bool] | None = None
        self.attempt_id = ""
        self.decode_sent_at: float | None = None
        self.stalled_origin: Record | None = None
        self.is_complete = False
        self.demand = forecast.demand
        self.prediction = prediction
        self.runners_up = runners_up
        self.fetch = fetch
        self.prefill = prediction.plan.record
        self.decode = prediction.decode
        self.pair = Pair(self.prefill.instance, self.decode.instance)
        self.reason = reason
        self.had_prefills = had_prefills
        self.num_tokens = forecast.num_tokens
        self.decode_hit_weight = forecast.weigh_decode_hit()
        self.prefill_hit_weight = self.demand.hit_weight
        self.times: dict[Progress, float] = {}
        self._true_times: dict[Progress, float] = {}  # The same without the lag of each report.
        self.holds_prefill = not self.pair.is_aggregated
        self._profile = forecast.profile
        self._network = forecast.network
        self._observe = observe
        self._training = Training(forecast, prediction)
        self._response = forecast.response
        self.queued_seconds = _predict_queued_seconds(forecast, prediction.plan)
        self._slowdown = self.prefill.backlog.prefills.get_queue_scale(forecast.now)
        self._shareable_prefixes = self.demand.prefixes if self.decode.backlog.kv.shares_prefixes else ()
        self._is_queued = True
        self._detached_until = -math.inf  # The predicted end of a prefill whose real end is not seen.
        self._distant_fraction = self._predict_distant_fraction()
        self._transfer: Transfer | None = None
        self._fetch: Transfer | None = None
        self._received_seconds = 0.0
        self._stream = Stream(0.0, is_awaited=self.demand.streams and not self.demand.aggregated)

    @property
    def tokens_per_event(self) -> float:
        """The mean tokens in an event of the response's stream, which is more than one with speculation."""
        return self._profile.tokens_per_step.value

    @property
    def is_prefilled(self) -> bool:
        return Progress.PREFILL_DONE in self.times

    @property
    def has_left_standstill(self) -> bool:
        return self.stalled_origin is not None

    @property
    def hides_output(self) -> bool:
        """Whether its host may be generating tokens that the router does not see."""
        return not (self.demand.streams or self.holds_prefill or self.demand.max_output_tokens == 1)

    @property
    def host(self) -> Record:
        """The instance that must work on the request next."""
        return self.prefill if self.holds_prefill else self.decode

    @property
    def num_sequences(self) -> int:
        """The sequences that it has on its host."""
        return 1 if self.holds_prefill else self.demand.num_samples

    def start(self, now: float) -> None:
        """Add the request to its instances and links. The scheduler calls this."""
        prediction = self.prediction
        plan = self.prediction.plan
        seconds = self.queued_seconds
        if self.holds_prefill:
            self._add_sending(1)
        self._add_decode(1)
        self.prefill.backlog.decodes.streams.add_stall(now + plan.queue, plan.compute, now)
        self._stream.start = now + (plan.seconds if self.prefill is self.decode else prediction.ttft)
        self.decode.backlog.decodes.streams[self._stream] = None
        self._training.learn_request(seconds)
        self.prefill.backlog.prefills.add_prefill(seconds, self._profile.window_seconds, now)
        shows_first_token = self.demand.streams or self.demand.max_output_tokens == 1
        if self.pair.is_aggregated and (self.demand.aggregated or not shows_first_token):
            self.prefill.backlog.prefills.detach_prefill(seconds, now)
            self._detached_until = self.prefill.backlog.prefills.busy_until
            self._is_queued = False
        elif self.is_mirrored:
            self.prefill.backlog.prefills.mirrored_prefill_seconds += seconds
        if self._is_queued:
            self._add_awaiting(1)
        self._expect_progress(self.prefill, now + prediction.ttft, is_seen=self._is_queued)
        self.decode.backlog.handoffs.num_recent_responses += 1
        if plan.source:
            fetched_at = now + plan.queue + plan.fetch
            self._fetch = self._network.open(plan.source.instance, self.pair.prefill, now, fetched_at, is_fetch=True)
        if self.prefill is not self.decode:
            self.prefill.backlog.handoffs.num_recent_handoffs += 1
            self._received_seconds = self._network.predict_typical_seconds(
                self._training.num_sent * self._profile.kv_bytes_per_token.value
            )
            self.decode.backlog.handoffs.total_received_seconds += self._received_seconds
            end = now + plan.seconds + prediction.transfer
            self._transfer = self._network.open(self.pair.prefill, self.pair.decode, end - prediction.wire, end)
        self._note(Progress.DISPATCHED, now)

    def revise_prefill(self, forecast: Forecast) -> None:
        """Count the longer prefill of a waiting request whose instance has evicted some of its prefix."""
        plan = forecast.plan_prefill(self.prefill)
        added_seconds = _predict_queued_seconds(forecast, plan) - self.queued_seconds
        if self.prediction.plan.source or self.host is not self.prefill or added_seconds <= 0:
            return
        self.queued_seconds += added_seconds
        if not self._is_queued:
            self._detached_until = max(self._detached_until, forecast.now) + added_seconds
        self.prefill.backlog.prefills.lengthen_prefill(
            added_seconds, self._slowdown, forecast.now, is_detached=not self._is_queued
        )

    def prefill_done(
        self, now: float, prompt_tokens: int = 0, cached_tokens: int | None = None, *, is_sending: bool = False
    ) -> None:
        """Report the end of prefill, with the engine's token counts if known. ``cached_tokens`` includes fetched ones.

        With ``is_sending``, the request remains load on the prefill instance until :meth:`release_prefill`.
        """
        age = now - self.times[Progress.DISPATCHED]
        if self.demand.needs_handoff:  # SGLang's prefill instance responds only after the transfer.
            now -= min(self.prediction.transfer, age / 2)
        if self._is_queued and self._note(Progress.PREFILL_DONE, now):
            self.on_report("prefill_done", prompt_tokens, -1 if cached_tokens is None else cached_tokens, age)
            self._note_prefilled(now)
            features = self._training.learn_prompt(prompt_tokens, cached_tokens)
            is_mistimed = abs(self.lag) > age / 2  # One timing near zero would outweigh hundreds of right ones.
            self._dequeue(None if is_mistimed else features, now)
            self._training.note_batch(now)
            if self._transfer and Progress.FIRST_TOKEN not in self.times:
                self._stream.start = now + self.prediction.transfer
                self._training.has_queued = self.decode.backlog.prefills.busy_until > now
                self._expect_progress(self.decode, self._stream.start + self.prediction.first_step, is_seen=self.demand.streams)
            if self._transfer and Progress.TRANSFER_DONE not in self.times:
                self._transfer.end = now + self.prediction.transfer
                self._transfer.start = self._transfer.end - self.prediction.wire
        if not is_sending:
            self.release_prefill(now)

    def release_prefill(self, now: float) -> None:
        """Report that the prefill instance no longer works on the request, whether or not it succeeded."""
        if self.holds_prefill or self._is_queued:
            self.on_report("release_prefill")
        if self.holds_prefill:
            self._add_sending(-1)
        self.holds_prefill = False
        if self._is_queued:
            self._dequeue(None, now)

    def transfer_done(
        self, now: float, num_tokens: int, num_bytes: int, seconds: float, tail_seconds: float, queue_seconds: float = 0.0
    ) -> None:
        """Report a hand-off that sent data for ``seconds``, of which ``tail_seconds`` after prefill, and waited for its turn.

        The report may be late. ``num_tokens`` is the whole prompt, including any part that was not sent.
        """
        is_valid = 0 <= seconds < math.inf and 0 <= tail_seconds < math.inf and 0 <= queue_seconds < math.inf
        if self._transfer is None or not is_valid or not self._note(Progress.TRANSFER_DONE, now):
            return
        self.on_report("transfer_done", num_tokens, num_bytes, seconds, tail_seconds, queue_seconds)
        self._training.tail_seconds = queue_seconds + tail_seconds
        self._network.close(self._transfer)
        if num_bytes and seconds > 0:
            end = min(now, self.times.get(Progress.PREFILL_DONE, now) + self._training.tail_seconds)
            self._network.learn(self._transfer, num_bytes, seconds, end, has_queued=queue_seconds > 0)
            self._training.learn_transfer(num_tokens, num_bytes, seconds, tail_seconds)

    def first_token(self, now: float) -> None:
        """Report the first token of a stream. It implies the end of a local prefill."""
        if self.pair.is_aggregated:
            self.prefill_done(now)
        if self._note(Progress.FIRST_TOKEN, now):
            self.on_report("first_token", now - self.times[Progress.DISPATCHED])
            self.decode.batch.note_served(self.times[Progress.DISPATCHED], now)
            self._training.has_queued |= self.decode.batch.num_waiting > 0
            stream = self._stream
            stream.start = now
            stream.is_awaited = False
            stream.stalled = max(0.0, self.decode.backlog.prefills.busy_until - now)
            self._training.note_batch(now)

    def finish(self, now: float, output_tokens: int = 0) -> None:
        """Release everything. Pass the ``output_tokens`` of all samples, and only for a complete response."""
        if output_tokens and self.demand.max_output_tokens == 1 and self.pair.is_aggregated:
            self.prefill_done(now)
        self.is_complete |= output_tokens > 0
        if not self._note(Progress.FINISHED, now):
            return
        self.recall = None
        self.release_prefill(now)
        if now < self._detached_until:
            self.prefill.backlog.prefills.cancel_detached(min(self.queued_seconds, self._detached_until - now), now)
        self.on_report("finish", output_tokens, now - self.times[Progress.DISPATCHED])
        for transfer in filter(None, (self._fetch, self._transfer)):
            self._network.close(transfer)
        if output_tokens > 0:
            self.decode.batch.note_served(self.times[Progress.DISPATCHED], now)
            self.decode.backlog.decodes.freed_at = now
        if output_tokens > 0 and not self.demand.aggregated:
            length = max(1.0, output_tokens / self.demand.num_samples)
            prefilled_at = self._true_times.get(Progress.PREFILL_DONE)
            first_token_at = self._true_times.get(Progress.FIRST_TOKEN)
            self._training.learn_response(length, prefilled_at, first_token_at, now - self.lag)
        self.decode.backlog.decodes.streams.pop(self._stream, None)
        self._add_decode(-1)
        was_computed = output_tokens > 0 or Progress.PREFILL_DONE in self.times or Progress.FIRST_TOKEN in self.times
        if not (was_computed or self.demand.only):
            self._retract_work(now)

    def _retract_work(self, now: float) -> None:
        """Remove the work for which a refused or aborted request had no time, so that it changes no estimate or pressure."""
        seconds = self.queued_seconds
        unused_seconds = seconds - (now - self.times[Progress.DISPATCHED])
        if not 0 < unused_seconds <= seconds:
            return
        fraction = unused_seconds / seconds
        self.prefill.backlog.prefills.total_prefill_seconds -= unused_seconds
        self.decode.backlog.handoffs.total_received_seconds -= fraction * self._received_seconds
        self._training.retract_stall(seconds)

    def _predict_distant_fraction(self) -> float:
        """Return the part of its wait for a remote prefill during which its decode instance can serve others in its place."""
        if self.prefill is self.decode:
            return 0.0
        response_seconds = self._profile.fixed_step_seconds * self._response.num_tokens
        return 1 - response_seconds / max(response_seconds, self.prediction.plan.seconds)

    def _expect_progress(self, record: Record, due_at: float, *, is_seen: bool) -> None:
        """Note when an instance should have worked. ``is_seen`` says whether the router would notice that without a report."""
        batch = record.batch
        if not is_seen:
            if record.backlog.kv.used_tokens is not None:
                batch.report_due_at = min(batch.report_due_at, due_at + _REPORT_LAG_SECONDS)
            due_at += (self.demand.max_output_tokens or math.inf) * self.prediction.tpot
        batch.due_at = min(batch.due_at, due_at)

    def _note_prefilled(self, now: float) -> None:
        dispatched_at = self.times[Progress.DISPATCHED]
        self.prefill.batch.note_served(dispatched_at, now)
        if not self.is_mirrored:  # Other routers report in batches, which distorts short times.
            self._profile.min_prefill_latency = min(self._profile.min_prefill_latency, now - dispatched_at)

    def _add_decode(self, count: int) -> None:
        self._add_load(self.decode, count)
        decodes = self.decode.backlog.decodes
        kv = self.decode.backlog.kv
        if count < 0:  # Its output has left the KV cache since the last report.
            kv.unseen_tokens -= kv.unseen_tokens / (decodes.num_decodes + decodes.num_foreign)
        decodes.num_decodes += count
        decodes.responses.add(count, self._response, self.demand.num_samples, self.num_tokens)
        if not decodes.num_decodes:  # Rounding errors must not outlast the batch.
            decodes.responses = Responses()
        decodes.add_prompt(count, self._shareable_prefixes, self.num_tokens)
        if self.is_mirrored:
            decodes.num_mirrored_decodes += count
            decodes.mirrored_tokens += count * self.num_tokens

    def _add_awaiting(self, count: int) -> None:
        decodes = self.decode.backlog.decodes
        decodes.add_awaiting(count, self.num_tokens, self._distant_fraction)
        if self._distant_fraction:
            decodes.responses.add(-count * self._distant_fraction, self._response, self.demand.num_samples, self.num_tokens)

    def _add_sending(self, count: int) -> None:
        self._add_load(self.prefill, count)
        self.prefill.backlog.kv.sending_tokens += count * self.num_tokens

    def _add_load(self, record: Record, count: int) -> None:
        record.load += count
        if self.is_mirrored:
            record.num_mirrored += count
        if not record.load:
            record.batch.expect_nothing()
        if self.demand.is_adapter:
            name = self.demand.model
            record.batch.foreign_adapters.discard(name)
            record.backlog.decodes.adapters[name] += count
            if not record.backlog.decodes.adapters[name]:
                del record.backlog.decodes.adapters[name]

    def _note(self, progress: Progress, now: float) -> bool:
        if progress in self.times or Progress.FINISHED in self.times:
            return False
        self.times[progress] = now
        self._true_times[progress] = now - self.lag
        self._observe(progress, self, now)
        return True

    def _dequeue(self, features: tuple[float, float, float] | None, now: float) -> None:
        self._is_queued = False
        self._add_awaiting(-1)
        if self.is_mirrored:
            self.prefill.backlog.prefills.mirrored_prefill_seconds -= self.queued_seconds
        prefills = self.prefill.backlog.prefills
        is_complete = Progress.PREFILL_DONE in self.times
        prefills.remove_prefill(self.queued_seconds, now, is_complete=is_complete, slowdown=self._slowdown)
        if prefills.num_prefills and not is_complete:
            prefills.spoil_sample()
        else:
            prefills.learn(self._profile.prefill, features, now)
        if self._fetch:
            self._network.close(self._fetch)


def _predict_queued_seconds(forecast: Forecast, plan: PrefillPlan) -> float:
    """Return by how much a prefill lengthens its instance's queue.

    Timings of responses already reflect that prompts share steps and that ranks work side by side. An engine's own do not.
    """
    record = plan.record
    if forecast.profile.prefill.num_samples and not forecast.profile.chunk_tokens:
        return plan.compute
    return (forecast.predict_work(plan) if record.load else plan.compute) / record.num_ranks
