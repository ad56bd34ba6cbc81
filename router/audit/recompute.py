"""Has instances compute a served prompt again, until the comparison with it is settled or a finding is confirmed."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import Sequence
from dataclasses import replace

from kvferry.common.protocol.audits import Action, Sketch
from kvferry.common.protocol.sketches import Outcome, Part, Verdict
from kvferry.errors import KvferryError, ProtocolError
from kvferry.router.api.tenants import Tenant
from kvferry.router.audit.differences import order_layer
from kvferry.router.audit.engines import Target
from kvferry.router.audit.noise import choose_rounding
from kvferry.router.audit.rule import Comparison


class Recomputer:
    """Recomputes one tenant's prompts.

    Attributes:
        num_computed: The number of tokens so far.
        is_disputed: Whether the last comparison has a finding, and its witness and reference compute different KV.
    """

    def __init__(self, tenant: str) -> None:
        self.num_computed = 0
        self.is_disputed = False
        self._tenant = tenant

    async def compare(self, sketch: Sketch, reference: Target, witness: Target | None) -> Verdict:
        """Judge a sketch. That takes one recomputation if it agrees with the first, and at most four."""
        self.is_disputed = False
        if sketch.obstacle or not sketch.parts:
            return Verdict(Outcome.UNTESTED, reason=sketch.obstacle or "the audit cannot decode this KV's number format")
        rounding = choose_rounding(sketch.engine.details)
        comparison = Comparison(_drop_draft(sketch), rounding, sketch.num_cached + sketch.num_loaded)
        length = len(sketch.tokens)
        obstacle = ""
        try:
            await self._add_references(comparison, sketch, reference, (0, length // 2 + 1))
            if witness and (obstacle := await self._add_witness(comparison, sketch, witness, (0, length // 3 + 1))):
                comparison.drop_witness()
            if witness is None or obstacle:
                await self._add_references(comparison, sketch, reference, (length // 3 + 1,))
        except KvferryError as error:
            return Verdict(Outcome.UNTESTED, reason=f"the prompt could not be recomputed: {error.what}")
        if witness and comparison.is_witness_wrong and comparison.verdict.first:
            self.is_disputed = True
            return replace(comparison.verdict, reason=f"{witness.name} and {reference.name} compute different KV")
        if witness and obstacle and comparison.verdict.first:
            return replace(comparison.verdict, reason=f"{witness.name} could not confirm it: {obstacle}")
        return comparison.verdict

    async def _add_references(self, comparison: Comparison, sketch: Sketch, target: Target, cuts: Sequence[int]) -> None:
        for cut in cuts:
            if comparison.is_settled:
                return
            again = await self._recompute(target, sketch.tokens, cut)
            if again.weights != sketch.weights:
                raise ProtocolError("the weights have changed since the request")
            await asyncio.to_thread(comparison.add_reference, _drop_draft(again))

    async def _add_witness(self, comparison: Comparison, sketch: Sketch, target: Target, cuts: Sequence[int]) -> str:
        """Return why the witness cannot be used, if so. Its weights are not checked, because their ID depends on sharding."""
        for cut in cuts:
            if comparison.is_settled:
                break
            try:
                again = await self._recompute(target, sketch.tokens, cut)
            except ProtocolError as error:  # If it is only busy or unreachable, the difference stays unconfirmed.
                return error.what
            if not await asyncio.to_thread(comparison.add_witness, _drop_draft(again)):
                return "its pages have another size or format"
        return ""

    async def _recompute(self, target: Target, tokens: Sequence[int], cut: int) -> Sketch:
        """Compute a prompt under a new salt, which no cache knows. Its first ``cut`` tokens are computed separately."""
        salt = Tenant(self._tenant[:64], secrets.token_hex(16)).vllm_salt
        self.num_computed += len(tokens)
        if cut:
            with contextlib.suppress(KvferryError):
                await target.run(Action.PRIME, tokens[:cut], salt)
        sketch = await target.collect(await target.run(Action.RECOMPUTE, tokens, salt))
        if sketch.obstacle:
            raise ProtocolError(sketch.obstacle)
        if sketch.num_loaded and not cut:  # It would be compared with a copy of itself.
            raise ProtocolError("the recomputation loaded KV, so another cache ignores cache_salt")
        return sketch


def _drop_draft(sketch: Sketch) -> Sequence[Part]:
    """vLLM with version 1 of the protocol also sketches a drafter's layer, whose cached KV may depend on another prompt."""
    method = sketch.engine.details.get("method", "")
    if sketch.digests or not sketch.parts or not ("eagle" in method or "mtp" in method):
        return sketch.parts
    last = max((part.layer for part in sketch.parts), key=order_layer)
    return [part for part in sketch.parts if part.layer != last]
