"""Takes requests back from an engine's queue when another instance of its pool could start them. Pure.

A queue can turn out much longer than predicted, as on an instance that is slow, cold or short of adapter slots. A request that
has not started has nothing to lose but its cached prefix, so it restarts where its first token comes clearly sooner.

A target whose batch size is unknown is assumed to have that of the source. A request that leaves a hung engine may be the cause
of the hang, so it is recalled again only while both engines work. After 5 s, a request that does not stream is recalled only if
the feature ``step_times`` names it as waiting.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from operator import attrgetter

from kvferry.router.fleet.records import Record
from kvferry.router.scheduling.flight import Flight, Progress
from kvferry.router.scheduling.forecast import Forecast
from kvferry.router.scheduling.occupancy import count_adapters

# A recall must save this much. A report may also not yet include a request that is younger.
MIN_RECALL_SECONDS = 1.0
# Another router's request is seen up to this late. Each router would otherwise take its own for the one that runs.
_MIRROR_SECONDS = 0.05
# The requests that one router prices after one report of an instance.
_MAX_REQUESTS = 64
# An engine names a waiting request up to two reports after its arrival. Among younger ones, the router must guess which run.
_UNNAMED_SECONDS = 5.0


class Recalls:
    """Knows the flights that may still be waiting in an engine, in the order of their dispatch."""

    def __init__(self, create_forecast: Callable[[Flight, float], Forecast]) -> None:
        self._create_forecast = create_forecast
        self._flights: dict[Record, dict[Flight, None]] = {}

    def add(self, flight: Flight) -> None:
        for record in flight.prefill, flight.decode:
            self._flights.setdefault(record, {})[flight] = None

    def remove(self, flight: Flight) -> None:
        for record in flight.prefill, flight.decode:
            flights = self._flights.get(record, {})
            flights.pop(flight, None)
            if not flights:
                self._flights.pop(record, None)

    def relieve(self, source: Record, members: Sequence[Record], now: float, *, may_stall: bool) -> None:
        """Recall requests from ``source``, which has just reported its batch, to the idle ones of its pool's ``members``.

        If a recall ``may_stall`` other responses, those with free slots also take requests from a batch that is full or
        stands still.
        """
        waiting = self._list_waiting(source, now)
        for flight in waiting[-_MAX_REQUESTS:]:
            if not flight.is_prefilled and source.instance.name in flight.demand.find_evictions():
                flight.revise_prefill(self._create_forecast(flight, now))
        idle = [each for each in members if _is_idle(each, now)] if waiting else []
        for member in idle:  # Without a limit, it would seem to start the whole queue at once.
            member.batch.adopt_limit(source.batch)
        spare = []
        is_blocked = source.batch.num_running >= source.batch.num_slots or source.batch.predict_delay(now)
        if waiting and may_stall and is_blocked:
            spare = [each for each in members if _has_free_slot(each, now) and each not in idle]
        later_seconds = 0.0
        num_priced = 0
        for flight in waiting:
            has_left = False
            if flight.recall and not _may_stall_engines(flight, now) and num_priced < _MAX_REQUESTS:
                num_priced += 1
                target = self._choose_target(flight, idle, spare, later_seconds, now)
                has_left = target is not None and flight.recall(target)
            if not has_left and not flight.is_prefilled:
                later_seconds += flight.queued_seconds

    def _list_waiting(self, source: Record, now: float) -> list[Flight]:
        """Return the flights in an engine's queue, the last first. For most of them, the engine says only how many there are."""
        known = self._flights.get(source, {})
        flights = [each for each in reversed(known) if each.host is source and may_be_queued(each)]
        flights.sort(key=_estimate_queued_at, reverse=True)
        flights.sort(key=lambda each: each.demand.model not in source.batch.waiting_adapters)
        flights.sort(key=lambda each: not surely_waits(each))
        # A decode request is usually sent during its prefill, and then counts as waiting too.
        num_early = sum(each.demand.num_samples for each in known if each.host is not source and _is_prefilling(each, now))
        num_sure = sum(each.num_sequences for each in flights if surely_waits(each))
        num_left = max(source.batch.num_waiting - num_early, min(source.batch.num_waiting, num_sure))
        prompts = [each for each in flights if not each.is_prefilled]
        if source.batch.predict_delay(now):  # An engine counts no arrivals during a step, such as one that compiles kernels.
            num_left = max(num_left, sum(each.num_sequences for each in prompts[:-1]))
        waits_for_prompt = 0 < source.batch.num_running < source.batch.num_slots
        waiting = []
        for flight in flights:
            # The waiting requests may be unknown ones behind the earliest prompt, which is then being computed.
            may_run = waits_for_prompt and flight in prompts[-1:] and not surely_waits(flight)
            num_unknown = source.backlog.decodes.num_foreign if may_run else 0
            if num_left >= num_unknown + flight.num_sequences:
                waiting.append(flight)
            num_left -= flight.num_sequences
        return waiting

    def _choose_target(
        self, flight: Flight, idle: Sequence[Record], spare: Sequence[Record], later_seconds: float, now: float
    ) -> Record | None:
        """Return the instance that would serve a request clearly sooner. ``later_seconds`` of prefill are queued behind it."""
        may_return = _is_unclaimed(flight, now) and _is_usable(flight.prefill, now)
        # An instance keeps a prompt's KV until the receiver has room, and may have none left for anything else meanwhile.
        if may_return and not flight.prefill.batch.num_running:
            return flight.prefill
        if now < _get_arrival(flight) + _UNNAMED_SECONDS:  # A wrong guess would also stall a busy instance's responses.
            spare = ()
        if not (idle or spare):
            return None
        forecast = self._create_forecast(flight, now)
        targets = [*idle, *filter(forecast.has_room, spare)]
        staying = _predict_staying(flight, forecast, later_seconds)
        tpot = forecast.assess_member(flight.decode).tpot
        unfit = flight.demand.too_short | flight.demand.without_rank
        seconds = {}
        for target in targets:
            if flight.demand.model in target.instance.models and target.instance.name not in unfit:
                slower_tpot = forecast.assess(target).step / flight.tokens_per_event - tpot
                if target not in idle:  # Its prefills would slow the response too.
                    slower_tpot = max(0.0, slower_tpot)
                seconds[target] = _predict_going(target, forecast) + slower_tpot * forecast.response.num_tokens
        if may_return:  # Its sender has the whole prompt, and so is quicker than an idle instance unless it has a queue.
            sender = forecast.assess(flight.prefill)
            slower_tpot = max(0.0, sender.tpot - tpot)
            seconds[flight.prefill] = sender.queue + sender.room_wait + slower_tpot * forecast.response.num_tokens
        best = min(seconds, key=seconds.__getitem__, default=None)
        return best if best and seconds[best] + MIN_RECALL_SECONDS < staying else None


def _get_arrival(flight: Flight) -> float:
    """Return since when a request's host could have worked on it."""
    if flight.is_prefilled:
        return flight.times[Progress.PREFILL_DONE] + flight.prediction.transfer
    return flight.times[Progress.DISPATCHED]


def may_be_queued(flight: Flight) -> bool:
    """Return False for a request whose recall could discard much of a response."""
    if not (flight.recall and flight.hides_output):
        return True
    batch = flight.host.batch
    return flight.attempt_id in batch.waiting_attempts or batch.worked_at < _get_arrival(flight) + _UNNAMED_SECONDS


def _may_stall_engines(flight: Flight, now: float) -> bool:
    """A request that has left a standstill may be its cause, until both that engine and its new one are seen to work."""
    origin = flight.stalled_origin
    if origin is None:
        return False
    return origin.batch.worked_at <= flight.times[Progress.DISPATCHED] or flight.host.batch.predict_delay(now) > 0


def surely_waits(flight: Flight) -> bool:
    """A prefilled stream would have sent a token if it ran."""
    return (flight.demand.streams and flight.is_prefilled) or flight.attempt_id in flight.host.batch.waiting_attempts


def _estimate_queued_at(flight: Flight) -> float:
    """Return when a request took its place in its host's queue. A decode request is usually sent when its prefill starts."""
    if flight.is_prefilled and flight.decode_sent_at is not None:
        return flight.decode_sent_at
    queued_at = flight.times[Progress.DISPATCHED]
    if flight.is_prefilled:
        queued_at = max(queued_at, flight.times[Progress.PREFILL_DONE] - flight.prediction.plan.compute)
    return queued_at - _MIRROR_SECONDS if flight.is_mirrored else queued_at


def _is_unclaimed(flight: Flight, now: float) -> bool:
    return flight.is_prefilled and now > _get_arrival(flight) + MIN_RECALL_SECONDS


def _is_prefilling(flight: Flight, now: float) -> bool:
    plan = flight.prediction.plan
    return not flight.is_prefilled and plan.queue <= now - _get_arrival(flight) <= plan.seconds + MIN_RECALL_SECONDS


def _lacks_adapter_slot(flight: Flight) -> bool:
    """An engine also names the adapter of a request that only waits for another prompt, so the slots must be contested."""
    host = flight.host
    return flight.demand.model in host.batch.waiting_adapters and count_adapters(host) > host.batch.max_adapters


def _predict_staying(flight: Flight, forecast: Forecast, later_seconds: float) -> float:
    """Return the time to a waiting request's first token. The longer it is overdue, the longer it is likely to go on waiting."""
    here = forecast.assess_member(flight.host)
    waited = forecast.now - _get_arrival(flight)
    standstill = flight.host.batch.predict_delay(forecast.now)
    if flight.is_prefilled:
        waits_for_prompts = here.queue and not here.room_wait
        wait = min(here.queue, waited) if waits_for_prompts else max(here.room_wait, waited)
        return wait + standstill
    compute = forecast.plan_prefill(flight.host).compute
    room_wait = here.room_wait
    if flight.holds_prefill and flight.host.batch.num_running >= flight.host.batch.num_slots:
        room_wait = forecast.assess(flight.host).prefill_wait  # It is no member of its sender's batch.
    ahead = flight.host.backlog.prefills.busy_until - forecast.now - later_seconds - flight.queued_seconds
    if _lacks_adapter_slot(flight):
        # The prompts ahead may take the adapter slots first, and later ones may keep them. So waiting brings it no closer.
        room_wait = max(waited, room_wait + max(0.0, ahead))
    overdue = waited - flight.prediction.plan.queue
    if ahead < 0:  # The prompts ahead should have ended, so their prediction says nothing more.
        overdue = max(overdue, min(waited, -ahead), waited / 2)
    return compute + flight.prediction.transfer + max(room_wait, ahead, overdue) + standstill


def _predict_going(target: Record, forecast: Forecast) -> float:
    """Return the time to a request's first token on a target. The first to go there gets the room that others have booked."""
    plan = forecast.plan_prefill(target)
    is_first = _is_idle(target, forecast.now)
    if is_first:
        plan = plan._replace(queue=0.0)
    plan = min(plan, forecast.plan_fetch(plan) or plan, key=attrgetter("seconds"))
    return plan.seconds if is_first else forecast.predict(plan, target).ttft


def _is_usable(record: Record, now: float) -> bool:
    return record.duty is not None and record.is_ready and record.cooldown_until <= now


def _has_free_slot(record: Record, now: float) -> bool:
    return _is_usable(record, now) and record.batch.num_reported < record.batch.num_slots and not record.batch.num_waiting


def _is_idle(record: Record, now: float) -> bool:
    """Return whether a pooled instance has no work, except for requests whose KV is still elsewhere."""
    decodes = record.backlog.decodes
    has_work = record.backlog.prefills.num_prefills or decodes.num_foreign or decodes.num_decodes > decodes.num_awaiting_prefill
    return _is_usable(record, now) and not has_work
