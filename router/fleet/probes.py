"""Chooses which of the due probes to start. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import product

from kvferry.router.fleet.instances import Pair
from kvferry.router.fleet.records import PairStatus, Record

# Checking a large fleet all at once would overload the router, so that the checks of healthy instances time out.
_MAX_HEALTH_CHECKS = 128


def take_probes(pending: list[PairStatus], records: Mapping[str, Record], limit: int) -> list[Pair]:
    """Mark some of the ``pending`` probes as running and return their pairs.

    At most ``limit`` hand-off probes run at once, and no instance is in all of them, so a hung one cannot block the rest.
    Instances that were never probed go first. Health checks of standalone instances have their own limit.
    """
    pending.sort(key=lambda each: each.next_probe)
    checks = _take_health_checks([each for each in pending if each.pair.decode.standalone])
    pending = [each for each in pending if not each.pair.decode.standalone]
    running = [each for each in pending if each.is_probing]
    busy = Counter(name for each in running for name in set(each.pair.key))
    taken: list[Pair] = []
    for max_covered, status in product((0, 1, 2), pending):
        pair = status.pair
        if status.is_probing or len(running) + len(taken) >= limit:
            continue
        num_covered = sum(name in busy or records[name].was_probed for name in pair.key)
        if num_covered <= max_covered and all(busy[name] < max(1, limit - 1) for name in pair.key):
            status.is_probing = True
            busy.update(set(pair.key))
            taken.append(pair)
    return checks + taken


def _take_health_checks(due: Sequence[PairStatus]) -> list[Pair]:
    waiting = [status for status in due if not status.is_probing]
    taken = waiting[: max(0, _MAX_HEALTH_CHECKS - (len(due) - len(waiting)))]
    for status in taken:
        status.is_probing = True
    return [status.pair for status in taken]
