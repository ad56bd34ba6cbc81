"""What a simulated engine reports to routers, through the step meter of the real connectors."""

from __future__ import annotations

from kvferry.common.protocol.steps import StepMeter, StepTotals
from kvferry.router.estimates.batch import BatchReport
from kvferry.sim.model.engine import Engine


class Reporter:
    def __init__(self, engine: Engine) -> None:
        self.engine = engine
        self._meter = StepMeter()
        engine.observer = self._add_steps

    def report(self, *, has_worked: bool) -> BatchReport:
        engine = self.engine
        queued = (*engine.waiting, *engine.loaded)
        queued_adapters = {each.request.adapter for each in queued if each.request.adapter}
        return BatchReport(
            engine.num_running,
            engine.spec.max_sequences,
            has_queue=bool(queued),
            is_full=bool(queued),
            has_worked=has_worked,
            usage=engine.num_used_tokens / engine.spec.kv_tokens,
            steps=self._meter.totals,
            max_adapters=engine.spec.max_adapters,
            adapters=queued_adapters.union(engine.adapters),
            waiting_adapters=queued_adapters.difference(engine.adapters),
            waiting_attempts={str(each.request.number) for each in queued if not each.num_generated},
        )

    def _add_steps(self, num_steps: int, seconds: float, batch: int, context: float, num_prompt: int, num_pairs: float) -> None:
        """Count a step once for each data-parallel rank that works in it. If some ranks prefill, only those count."""
        if not self.engine.num_steps:  # The connector does not time the first step, which may compile kernels.
            return
        spec = self.engine.spec
        num_decoding_ranks = min(spec.num_ranks, batch)
        num_ranks = spec.count_prefilling_ranks(num_prompt, num_pairs) if num_pairs else num_decoding_ranks
        batch_share = num_ranks / spec.num_ranks if num_pairs else 1
        num_sequences = num_steps * batch * batch_share
        steps = StepTotals(
            num_steps=num_ranks * num_steps,
            seconds=num_ranks * seconds,
            num_sequences=num_sequences,
            num_context_tokens=num_steps * context * batch_share,
            num_generated=num_sequences * spec.tokens_per_step,
            num_prompt_tokens=num_prompt,
            num_pairs=num_pairs,
        )
        self._meter.add(steps)
