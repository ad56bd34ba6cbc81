"""Collects a request's cache lookups from the sidecars, with the causes of their misses."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable

from kvferry.common.values import format_count
from kvferry.errors import InvalidRequestError, NotFoundError
from kvferry.proto import admin_pb2 as pb
from kvferry.proto.codec import api
from kvferry.router.admin.control.fleet import Fleet, Member, fan_out
from kvferry.router.misses.attribution import explain_lookup
from kvferry.router.misses.causes import Cause
from kvferry.stored import STORE_SOURCES, Lookup, LookupPart
from kvferry.types import RequestId

_TIER_NAMES = {"disk": "disk", "peer": "another instance", "objects": "the object store"}


async def explain_request(
    fleet: Fleet,
    request: pb.ExplainRequestRequest,
    record: pb.RequestRecord | None = None,
    response_id: str = "",
) -> pb.ExplainRequestResponse:
    """Explain a request. Raises NotFoundError if there is neither a lookup nor the router's ``record``."""
    if not (request_id := RequestId(request.request_id.strip())):
        raise InvalidRequestError("request_id: is required", field="request_id")

    async def fetch(member: Member) -> list[Lookup]:
        # The engine may know a request by the router's ID or by its response's.
        for name in filter(None, (request_id, record.id if record and record.id not in request_id else "", response_id)):
            ranks = await asyncio.gather(*(fleet.call(pool, api.GET_LOOKUPS, RequestId(name)) for pool in member.stores))
            if any(ranks):
                return list(min(filter(None, ranks), key=_count_hits))
        return []

    found, failures = await fan_out(await fleet.select(request.instance), fetch)
    reported_on = time.time()
    lookups = sorted(((member, each) for member in found for each in found[member]), key=lambda each: -each[1].age_seconds)
    if not lookups and record is None:
        unreachable = ", ".join(each.instance for each in failures)
        raise NotFoundError(
            f"no node has a record of request {request_id!r}",
            why="each sidecar keeps its latest 1,024 lookups; prompts below one block and vLLM without a store make none"
            + (f"; {unreachable} did not respond" if unreachable else ""),
            hint="Use the response's `id` or `x-request-id` header, or the `request=` value in the router's log. "
            "If the router has API keys, `kvferry blocks` needs the admin key to see its records.",
        )
    response = pb.ExplainRequestResponse(request=record, failures=failures)
    for member, lookup in lookups:
        response.lookups.add(
            instance=member.name,
            request_id=lookup.request,
            stage=lookup.stage.value,
            tenant=lookup.namespace,
            age_seconds=lookup.age_seconds,
            block_tokens=member.block_tokens,
            parts=map(_describe_part, lookup.parts),
            restored_blocks={source: count for source, count in zip(STORE_SOURCES[1:], lookup.restored, strict=False) if count},
            restore_seconds=lookup.restore_seconds,
        )
        if record is not None and any(lookup.restored):
            _add_restore(response.request, response.lookups[-1], reported_on - lookup.age_seconds - record.time)
        if record is not None and member.name == (record.prefill or record.decode):
            _explain_unexplained(response.request, lookup)
    return response


def _explain_unexplained(record: pb.RequestRecord, lookup: Lookup) -> None:
    """Take a cause from the store's lookup if the router found none. It asks the store about only some requests."""
    for miss in record.misses:
        if miss.cause == Cause.UNEXPLAINED.value and (found := explain_lookup(lookup.parts)):
            miss.cause = found[0].value
            miss.detail = found[1]


def _add_restore(record: pb.RequestRecord, lookup: pb.CacheLookup, end: float) -> None:
    """Add a stage for a restore that ended ``end`` seconds after the request arrived. A prefill that waited starts then."""
    end = min(max(end, 0), record.duration_seconds)
    detail = ", ".join(
        f"{format_count(count, 'block')} from {_TIER_NAMES[tier]}" for tier, count in sorted(lookup.restored_blocks.items())
    )
    start = max(0, end - lookup.restore_seconds)
    stages = list(record.stages)
    is_prefill = lookup.instance == (record.prefill or record.decode)
    waiting = [each for each in stages if is_prefill and each.name == "prefill" and each.start_seconds < end < each.end_seconds]
    for each in waiting:
        each.start_seconds = end
    position = next((index for index, each in enumerate(stages) if each.name in ("prefill", "decode")), len(stages))
    restore = pb.RequestStage(name="restore", start_seconds=start, end_seconds=end, detail=f"{detail} on {lookup.instance}")
    record.stages.insert(position, restore)


def _count_hits(lookups: Iterable[Lookup]) -> int:
    return sum(part.blocks for each in lookups for part in each.parts if part.missed is None)


def _describe_part(part: LookupPart) -> pb.LookupOutcome:
    return pb.LookupOutcome(
        first_block=part.first,
        num_blocks=part.blocks,
        outcome=part.missed.value if part.missed else "found",
        detail=part.detail,
        seconds_before=part.seconds_before,
    )
