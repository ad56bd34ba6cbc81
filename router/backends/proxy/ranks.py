"""Assigns one attempt to data-parallel ranks of its instances, and counts it there."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

from kvferry.clock import Clock
from kvferry.errors import Where
from kvferry.router.backends.proxy.marks import Mark
from kvferry.router.backends.proxy.monitor import ProxyMonitor
from kvferry.router.fleet.blame import RolloutError
from kvferry.router.fleet.instances import SGLANG, Instance
from kvferry.router.scheduling.policy import MIN_HIT_RATIO, Demand, Flight
from kvferry.router.scheduling.ranks import RankHistory

RANK_HEADER = "x-data-parallel-rank"

# How vLLM and SGLang refuse a rank that elastic scaling has removed.
_NO_SUCH_RANK = re.compile(
    rb'(?:^|"message": ?")(?:data_parallel_rank \d+ is out of range|routed_dp_rank=\d+ out of range|DP rank \d+ is not active)'
)
# After such a refusal the engine chooses ranks for this long, because its metrics may still list the old ones.
_REFUSAL_SECONDS = 60.0


class RankSearch:
    """Finds the instances that lack the ranks which one request names."""

    def __init__(self) -> None:
        self._was_found = False

    def find_lacking(self, monitors: Sequence[ProxyMonitor], named: Sequence[object], *, needs_handoff: bool) -> frozenset[str]:
        """Return the instances that lack the rank which a client has named for the prefill and for the decode side.

        The result is empty if no others could ever serve the request, so that the client learns that its rank is invalid.
        """
        usable = _list_usable(monitors, named, needs_handoff=needs_handoff)
        has_prefill = any(each.role.prefills for each in usable)
        has_decode = any(each.role.decodes for each in usable)
        self._was_found |= has_decode and (has_prefill or not needs_handoff)
        if not self._was_found:
            return frozenset()
        return frozenset(each.instance.name for each in monitors).difference(each.name for each in usable)


def _list_usable(monitors: Sequence[ProxyMonitor], named: Sequence[object], *, needs_handoff: bool) -> list[Instance]:
    usable = [each.instance for each in monitors if not _lacks_rank(each, named[each.instance.role.decodes])]
    if usable and needs_handoff:  # In an SGLang pair, the rank applies only to an instance that has several.
        roles_with_rank = {each.role for each in usable}
        single = [each.instance for each in monitors if each.num_ranks == 1 and not each.instance.serves_alone]
        usable += [each for each in single if each.role not in roles_with_rank]
    return usable


def _lacks_rank(monitor: ProxyMonitor, rank: Any) -> bool:
    try:
        return float(rank) >= monitor.num_ranks
    except (ValueError, TypeError, OverflowError):  # The client has named none, or its request will be refused anywhere.
        return False


class RankAssignment:
    """The ranks of one attempt.

    Attributes:
        ranks: By instance name. An instance is absent if it has only one rank, or if its engine chooses.
    """

    def __init__(self, monitors: Mapping[str, ProxyMonitor], *, clock: Clock, rank_history: RankHistory) -> None:
        self.ranks: dict[str, int] = {}
        self._clock = clock
        self._rank_history = rank_history
        self._monitors = monitors
        self._chosen: set[str] = set()  # The instances whose rank the client has not named.
        self._counted: set[str] = set()

    def assign(self, flight: Flight, prefixes: Sequence[tuple[int, float]], named: Mapping[str, object]) -> None:
        """Choose a rank on each instance for which ``named`` has None. The engine refuses a named rank that is invalid."""
        for name, monitor in self._monitors.items():
            if len(loads := monitor.rank_loads) == 1:
                continue
            if named[name] is not None:
                rank = next((each for each in range(len(loads)) if str(each) == str(named[name])), None)
            elif self._clock.now() >= monitor.refuses_ranks_until:
                decode_weight = flight.decode_hit_weight if monitor.has_prefix_cache else 0.0
                weight = flight.prefill_hit_weight if name == flight.pair.prefill.name else decode_weight
                rank = loads.choose(self._estimate_hits(name, flight.demand, prefixes), weight)
                self._chosen.add(name)
            else:
                rank = None
            if rank is not None:
                self.ranks[name] = rank
                self._counted.add(name)
                loads.acquire(rank)
                self._rank_history.record(name, prefixes, rank)

    def follow(self, mark: Mark) -> None:
        """Use the ranks that an audit has chosen, if it has, and let it know which ranks have its sketches."""
        if mark.only:
            self.ranks.update(mark.ranks)
            self._chosen.update(mark.ranks)
        mark.ranks = self.ranks

    def get_headers(self, name: str) -> dict[str, str]:
        return {RANK_HEADER: str(self.ranks[name])} if name in self._chosen else {}

    def release(self, *names: str) -> None:
        """Stop counting the attempt on these instances. Idempotent."""
        for name in self._counted.intersection(names):
            self._counted.remove(name)
            self._monitors[name].rank_loads.release(self.ranks[name])

    def find_refusal(self, name: str, response: bytes) -> RolloutError | None:
        """Return an error that retries the request, if an instance's response refuses the rank that the router chose."""
        if name not in self._chosen or not _NO_SUCH_RANK.search(response):
            return None
        self._monitors[name].refuses_ranks_until = self._clock.now() + _REFUSAL_SECONDS
        return RolloutError(f"the instance no longer has data-parallel rank {self.ranks[name]}", where=Where(peer=name))

    def _estimate_hits(self, name: str, demand: Demand, prefixes: Sequence[tuple[int, float]]) -> list[float]:
        """Return the fraction of the prompt that each rank caches. The history counts unless a rank's events are complete."""
        monitor = self._monitors[name]
        hits = self._rank_history.match(name, prefixes, len(monitor.rank_loads))
        if (mirror := monitor.mirror) and len(mirror.ranks) == len(hits):
            size = mirror.block_size
            blocks = demand.block_hashes.get(size, ())
            # If the instance's hit exceeds its mirror's, it has computed the prefix too recently to have reported it.
            is_recent = round(demand.hit_ratios.get(name, 0.0) * demand.prompt_tokens) > mirror.count_cached(blocks) * size
            for rank, each in enumerate(mirror.ranks) if blocks else ():
                cached = each.count_cached(blocks) * size / demand.prompt_tokens
                is_current = each.is_complete and not (is_recent and (each.is_delayed or demand.engine == SGLANG))
                hits[rank] = cached if is_current else max(cached, hits[rank])
        return [hit if hit >= MIN_HIT_RATIO else 0.0 for hit in hits]
