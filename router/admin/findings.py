"""Acts on the continuous audit's findings: evicts the wrong KV, suspends a pair that delivered it, and tells the operator."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any

from kvferry.common.protocol.audits import Action
from kvferry.common.values import format_count
from kvferry.control import EvictPrompt
from kvferry.errors import KvferryError, NotFoundError, PeerUnavailableError, Stage, Where
from kvferry.proto import admin_pb2 as pb
from kvferry.proto.codec import api
from kvferry.router.admin.control.fleet import Fleet, Pool
from kvferry.router.admin.control.search import find_prefix
from kvferry.router.admin.events import EventLog
from kvferry.router.audit.accusations import Accusations, describe_cause
from kvferry.router.audit.auditor import Audit, Auditor, Finding
from kvferry.router.backends.proxy.request import ProxyRequest
from kvferry.router.fleet.registry import Registry
from kvferry.router.fleet.suspensions import Suspensions
from kvferry.router.shared.state import SharedState
from kvferry.stored import LocateBlocks, LocatedBlocks

log = logging.getLogger(__name__)

_SUSPENSION_SECONDS = 600.0
_WARNING_SECONDS = 3600.0
_MAX_WARNINGS = 8
_EVICTION_PAUSES = (0.0, 0.5, 2.0, 10.0)  # Blocks stay while requests read them.


class Findings:
    """``withdraw`` gets the name of an instance that audits have repeatedly found faulty, and the cause."""

    def __init__(
        self,
        fleet: Fleet,
        auditor: Auditor,
        events: EventLog,
        withdraw: Callable[[str, str], Awaitable[None]] | None = None,
        *,
        registry: Registry,
        shared: SharedState,
        suspensions: Suspensions,
    ) -> None:
        self._withdraw = withdraw
        self._registry = registry
        self._suspensions = suspensions
        self._fleet = fleet
        self._auditor = auditor
        self._events = events
        self._accusations = Accusations(auditor, shared)
        self._recent = shared.add_topic("findings", str, _WARNING_SECONDS, _MAX_WARNINGS)

    def list_warnings(self) -> Iterator[str]:
        return (message for _, message in sorted(self._recent.read().items()))

    def lift_suspensions(self, label: str) -> int:
        """End the suspensions of one instance's pairs or of all, and return the number of pairs. Raises NotFoundError."""
        names = {record.instance.label: name for name, record in self._registry.records.items()}
        if label and label not in names:
            raise NotFoundError(f"there is no instance {label!r}", hint="Use a name from ListInstances.", field="instance")
        num_pairs = self._suspensions.lift(names.get(label))
        if num_pairs:
            self._events.add("operation", "info", label, f"lifted the suspension of {format_count(num_pairs, 'pair')}")
        return num_pairs

    async def act(self, audit: Audit, request: ProxyRequest[Any]) -> None:
        if (finding := audit.finding) is None:
            return
        target = finding.served.target
        if not (finding.is_instance_faulty and self._withdraw):
            steps = await self._evict_prompt(audit, finding, request)
        elif objection := await self._accusations.add(finding):
            steps = [f"The instance is not withdrawn: {objection}.", *await self._evict_prompt(audit, finding, request)]
        else:
            await self._withdraw(target.monitor.client.name, describe_cause(target.name))
            steps = ["The instance is withdrawn."]
        if coverage := audit.verdict.describe_coverage():
            steps.append(f"Coverage: {coverage}.")
        message = f"An audit found wrong KV: {finding}. {' '.join(steps)}"
        log.error("%s", message)
        self._events.add("audit", "error", target.name, message)
        self._recent.put(str(time.time_ns()), message)

    async def _evict_prompt(self, audit: Audit, finding: Finding, request: ProxyRequest[Any]) -> list[str]:
        """Suspend the pair if it is to blame, evict the prompt everywhere, and describe each step."""
        salt = str(request.call.body.get("cache_salt") or "")
        pair = request.run.position.pair
        steps = []
        blames_pair = finding.source == "hand-off" or finding.is_disputed
        if blames_pair and pair and pair.decode.name in self._registry.records:
            error = PeerUnavailableError("an audit found wrong KV", where=Where(Stage.HANDOFF, str(pair)))
            self._auditor.find_backend(pair.decode.name).suspend(pair, error, _SUSPENSION_SECONDS)
            steps.append(f"The pair is suspended for {_SUSPENSION_SECONDS / 60:.0f} minutes.")
        # An engine's cache and the stores refill each other, so the stores are checked again afterwards.
        await self._evict_stored(finding, salt, request.run.id, (0.0,))
        if left := await self._evict_cached(audit, finding, salt):
            steps.append(f"Flush the prefix cache of {', '.join(left)}, which may still have the prompt.")
        steps.append(await self._evict_stored(finding, salt, request.run.id, _EVICTION_PAUSES))
        return steps

    async def _evict_stored(self, finding: Finding, salt: str, request_id: str, pauses: Sequence[float]) -> str:
        """Evict the first wrong block and all that extend it from every tier of every store, and describe the result."""
        target = finding.served.target
        sketch = finding.served.sketch
        query = pb.PrefixQuery(token_ids=sketch.tokens, model=target.model, tenant=salt)
        if target.model in target.monitor.adapters:  # Only a sidecar that has seen the request knows its keys.
            query = pb.PrefixQuery(request_id=request_id)
        token = min(finding.page.first_token, max(0, sketch.num_cached + sketch.num_loaded - 1))
        for pause in pauses:
            await asyncio.sleep(pause)
            try:
                matches, failures = await find_prefix(self._fleet, query, "")
            except KvferryError:
                break
            evictions = [
                self._evict(pool, located, token // match.member.block_tokens)
                for match in matches
                for pool, located in (*zip(match.member.stores, match.ranks, strict=True), *match.other_versions)
                if located.keys
            ]
            if all(await asyncio.gather(*evictions)) and not failures:
                return "No store has the blocks any more."
        return "A store may still have the blocks, because they are in use or pinned, or it is unreachable."

    async def _evict(self, pool: Pool, located: LocatedBlocks, block: int) -> bool:
        """Return whether the pool had nothing left to evict."""
        block = min(block, len(located.keys) - 1)
        try:
            # SGLang stores a prompt in batches that do not refer to each other, so they are evicted from the last one on.
            end = located.num_cached
            previous_end = math.inf
            while block < end < previous_end:
                await self._fleet.call(pool, api.EVICT_PROMPT, located.keys[end - 1].hex())
                left = await self._fleet.call(pool, api.LOCATE_BLOCKS, LocateBlocks(located.keys))
                previous_end = end
                end = left.num_cached
            # Windows and other state can outlive their main KV, and a batch can outlive the one before it.
            requests = [EvictPrompt(object_keys=located.keys, first_block=block)] if pool.has_objects else []
            requests.append(EvictPrompt(keys=located.keys[block:]))
            num_evicted = sum([await self._fleet.call(pool, api.EVICT_PROMPT, each) for each in requests])
        except KvferryError:
            return False
        return not num_evicted and max(located.num_cached, located.num_in_objects) <= block

    async def _evict_cached(self, audit: Audit, finding: Finding, salt: str) -> list[str]:
        """Evict the prompt from the engines that may have the wrong KV, and return those where that is impossible."""
        found = finding.served.target
        targets = [each.target for each in audit.served[audit.served.index(finding.served) :]]
        if found.is_sglang:  # Its radix cache cannot drop one prefix.
            return [each.name for each in targets]
        if finding.source != "hand-off":  # Any instance may have read the same blocks.
            monitors = self._auditor.find_backend(found.monitor.instance.name).monitors.values()
            targets = [
                replace(self._auditor.create_target(monitor, rank, found.model), credentials=found.credentials)
                for monitor in monitors
                if found.model in monitor.instance.models
                for rank in range(len(monitor.rank_loads))
            ]
        evictions = (each.run(Action.EVICT, finding.served.sketch.tokens, salt) for each in targets)
        results = await asyncio.gather(*evictions, return_exceptions=True)
        return sorted({each.name for each, result in zip(targets, results, strict=True) if isinstance(result, Exception)})
