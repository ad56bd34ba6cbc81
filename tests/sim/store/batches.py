"""Merges a client's concurrent calls for single values into batches, so that the oracles can check each value on its own."""

from __future__ import annotations

import asyncio

from kvferry.errors import KvferryError


def has_batches(plan):
    return plan.seed % 3 != 2


def count_extra_values(plan):
    """Return how many values to add to a pool of values, so that some runs have longer batches."""
    return 0 if plan.seed % 3 else 3


class Batches:
    def __init__(self, world):
        self._world = world
        self._open = {}

    async def call(self, method, key, *data, **options):
        """Return the result for ``key`` of ``method(keys)``, or of ``method(keys, values)`` if ``data`` has a value."""
        loop = self._world.loop
        rows, outcome = self._open.get(method) or ([], None)
        if outcome is None or (data and key in dict(rows)):  # Only a put needs distinct keys.
            rows = []
            outcome = loop.create_future()
        index = len(rows)
        rows.append((key, *data))
        if not index:
            if has_batches(self._world.plan):
                self._open[method] = rows, outcome
                await asyncio.sleep(0.02 if data else 0.002)
                self._open.pop(method, None)
            self._world.log(f"{method.__name__} has a batch of {len(rows)}")
            try:
                outcome.set_result(await method(*map(list, zip(*rows, strict=True)), **options))
            except KvferryError as error:
                outcome.set_exception(error)
        results = await outcome
        return results and results[index : index + 1]
