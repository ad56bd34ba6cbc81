"""Finds the few instances that are worth pricing, so that a decision's time does not grow with the fleet. Pure."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Sequence

from kvferry.router.fleet.records import Record
from kvferry.router.scheduling.cost import STALL_WEIGHT, PrefillLoad, measure_exposure, weigh_later_prompts
from kvferry.router.scheduling.forecast import Forecast
from kvferry.router.scheduling.occupancy import count_adapters, has_adapter
from kvferry.types import Role

_MAX_SAMPLE_SIZE = 32
# The instances that are listed for each merit, such as a short queue or a cached prefix.
_NUM_PER_MERIT = 3


class Shortlists:
    """The promising instances for one request. ``offset``, in [0, 1), selects the sample and breaks ties."""

    def __init__(self, prefills: Sequence[Record], decodes: Sequence[Record], forecast: Forecast, offset: float) -> None:
        self._forecast = forecast
        self._all_decodes = decodes
        self._mean_tokens = forecast.profile.prompt_tokens.value
        self._seconds = forecast.predict_cold_seconds() * (1 - max(forecast.demand.hit_ratios.values(), default=0.0))
        self._busy = {each: each.backlog.prefills.get_utilization(forecast.now) for each in _sample(prefills, offset)}
        num_idle = sum(not (each.load or each.backlog.decodes.num_foreign) for each in self._busy)
        is_pooled = any(each.instance.role is Role.BOTH for each in self._busy)
        num_prefilling = sum(each.backlog.prefills.busy_until > forecast.now for each in self._busy)
        self.load = PrefillLoad(sum(self._busy.values()) / len(self._busy), len(self._busy), num_idle, is_pooled, num_prefilling)
        health = forecast.network.health
        by_queue = sorted(self._busy, key=self._weigh_queue)
        by_batch = sorted(_sample(decodes, offset), key=self._weigh_batch)
        self.prefills = self._select(prefills, by_queue, self._weigh_queue, health.senders)
        self.decodes = self._select(decodes, by_batch, self._weigh_batch, health.receivers)
        if forecast.profile.reuse.has_seen_reuse and (roomiest := min(by_queue, key=self._weigh_eviction)) not in self.prefills:
            self.prefills.append(roomiest)
        if not self._busy.keys().isdisjoint(by_batch):
            self.decodes += [each for each in self._list_calm(by_batch) if each not in self.decodes]

    def list_near(self, sender: Record) -> list[Record]:
        """Return the least loaded decode instances in a sender's rack, and those in its NVLink domain."""
        near = []
        if rack := sender.instance.rack:
            members = [each for each in self._all_decodes if each.instance.rack == rack]
            near += sorted(members, key=self._weigh_batch)[:_NUM_PER_MERIT]
        if domain := sender.instance.nvlink_domain:
            members = [each for each in self._all_decodes if each.instance.nvlink_domain == domain]
            near += sorted(members, key=self._weigh_batch)[:_NUM_PER_MERIT]
        return near

    def _list_calm(self, by_batch: list[Record]) -> list[Record]:
        """Return instances on which a response meets few prefills. In a pool, the smallest batches meet the most."""
        exposures = {}
        for each in by_batch:
            num_responses = each.backlog.decodes.num_decodes - each.backlog.decodes.num_distant + each.backlog.decodes.num_foreign
            exposures[each] = measure_exposure(self._busy.get(each, 0.0), num_responses, self.load)
        return sorted(exposures, key=exposures.__getitem__)[:_NUM_PER_MERIT]

    def _select(
        self, records: Sequence[Record], idle: list[Record], get_load: Callable[[Record], float], degraded: Collection[str]
    ) -> list[Record]:
        """Return the instances with the longest hits, the first of ``idle``, and those that have room for the adapter."""
        demand = self._forecast.demand
        selected = []
        if hits := demand.hit_ratios:
            warm = [each for each in idle if each.instance.name in hits]
            if len(idle) < len(records):
                warm = sorted((each for each in records if each.instance.name in hits), key=get_load)
            warm.sort(key=lambda each: (-hits[each.instance.name], each.instance.name != demand.prefetched_at))
            selected += warm[:_NUM_PER_MERIT]
        if degraded:  # Instances with degraded links tend to be idle, and must not fill the shortlist.
            idle[1:] = sorted(idle[1:], key=lambda each: each.instance.label in degraded)
        selected += idle[:_NUM_PER_MERIT]
        if demand.is_adapter:
            selected += sorted((each for each in records if has_adapter(each, demand.model)), key=get_load)[:_NUM_PER_MERIT]
            selected.append(min(idle, key=count_adapters))
        return list(dict.fromkeys(selected))

    def _weigh_queue(self, record: Record) -> float:
        backlog = record.backlog
        weight = weigh_later_prompts(self._busy.get(record, 0.0), self.load)
        weight += STALL_WEIGHT * backlog.decodes.responses.stall_price
        queue = backlog.prefills.busy_until - self._forecast.now
        return weight * self._seconds + (queue if queue > 0 else 1e-3 * record.load)

    def _weigh_eviction(self, record: Record) -> tuple[bool, float, float]:
        """Rank an instance by whether it is crowded, by how recently it has used what the prompt would evict, and by its hit."""
        is_crowded = record.instance.name in self._forecast.demand.crowded
        eviction = self._forecast.predict_eviction(record)
        return is_crowded, eviction.used_at if eviction else -math.inf, -self._forecast.get_hit_ratio(record)

    def _weigh_batch(self, record: Record) -> float:
        decodes = record.backlog.decodes
        num_sequences = decodes.num_decodes + decodes.responses.num_extra_samples + decodes.num_foreign
        has_slot = num_sequences - decodes.num_distant < record.batch.num_slots
        if not has_slot or record.backlog.prompt_kv_tokens >= record.backlog.kv.capacity_tokens:
            return math.inf
        return (decodes.decode_tokens + self._mean_tokens * (num_sequences + decodes.num_foreign)) / record.num_ranks


def _sample(records: Sequence[Record], offset: float) -> list[Record]:
    start = int(offset * len(records))
    stride = math.ceil(len(records) / _MAX_SAMPLE_SIZE)
    return [*records[start::stride], *records[start % stride : start : stride]]
