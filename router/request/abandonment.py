"""Follows up on a request whose client has left before its engine could show a crash.

An engine can stand still for a long time before it dies, as in a collective's timeout. Meanwhile, each retry of an impatient
client would reach another engine. So an instance is *in doubt* until it runs a step or dies, and counts toward the limit.
"""

from __future__ import annotations

import asyncio

from kvferry.clock import Clock
from kvferry.router.admission.peers import Peers
from kvferry.router.fleet.registry import Registry
from kvferry.router.request.visits import Fate, Visit
from kvferry.router.shared.crash_records import DOUBT_SECONDS, SHARING_SECONDS, CrashRecords

_POLL_SECONDS = 0.5
_STANDSTILL_SECONDS = 2.5  # By then, a health check has seen a step of a working engine.


async def watch_instance(
    visit: Visit, key: str, tenant: str, num_recorded: int, *, clock: Clock, crash_records: CrashRecords, registry: Registry
) -> None:
    """Count a crash against the request ``key`` if the instance dies before its next step.

    Args:
        num_recorded: The crashes that were on record before this visit.
    """
    records = crash_records
    engine = visit.engine
    known_progress = engine.progressed_after
    left_at = clock.now()
    try:
        while (waited := clock.now() - left_at) < DOUBT_SECONDS:
            if engine.is_leaving or engine.progressed_after > left_at:
                return
            # An engine whose last steps showed after the client left has most likely just become idle.
            stands_still = waited >= _STANDSTILL_SECONDS and engine.progressed_after == known_progress
            if stands_still or records.is_known(key):
                records.add_doubt(key, visit.name)
                engine.request_step()
            await asyncio.sleep(_POLL_SECONDS)
            record = registry.records.get(visit.name)
            if record and record.instance.node and record.instance.node.draining:
                return
            if record is None or not record.is_ready:
                await visit.examine(_POLL_SECONDS)
            if visit.fate is Fate.DEAD:
                num_earlier = num_recorded or int(records.has_crash_outside(key, [visit.name]))
                records.put(key, tenant, visit.name, num_earlier + 1)
                return
    finally:
        records.remove_doubt(key, visit.name)


async def hold_retry(key: str, *, crash_records: CrashRecords, peers: Peers) -> None:
    """Wait while the instances in doubt could bring a request to its limit of crashes."""
    records = crash_records
    if records.is_known(key) and not records.is_refused(key) and peers.has_any():
        await asyncio.sleep(SHARING_SECONDS)  # The client may have just left another router.
    while records.must_wait(key):  # noqa: ASYNC110 - doubts also end by expiry
        await asyncio.sleep(_POLL_SECONDS)
