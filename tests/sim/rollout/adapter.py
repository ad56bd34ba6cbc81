"""Connects a modelled API server to the real middleware, as the plug-ins for vLLM and SGLang do."""

from __future__ import annotations

from functools import partial

from msgspec.structs import replace

from kvferry.common.protocol import trails
from kvferry.common.protocol.trails import Action, Feature, Output, Record
from tests.sim.rollout.scheduler import EngineError

HAS_PROOF = hasattr(Feature, "PROOF")
"""False in a checkout of release 0.4. All instances then run that release, which shows that the simulation finds its faults."""

if HAS_PROOF:
    from kvferry.workers.resume import computation
    from tests.sim.rollout.model_checks import SglangCheck, VllmCheck, check_room


class Adapter:
    """The plug-in of release 0.4, which continues any trail that fits."""

    def __init__(self, server, instance):
        self._server = server
        self._instance = instance
        self.jobs = {}  # By stream.

    def start(self, middleware):
        return {Feature.RESUME, *self._server.features}

    def list_conditions(self):
        return [Feature.LEAVING] if self._server.is_leaving else []

    def can_record(self, path):
        return True

    def note_event(self, stream, event):
        """Only the Responses API stores anything."""

    def take_snapshot(self, stream):
        job = self.jobs.get(stream)
        if job is None or job.is_aborted or not all(job.outputs) or not job.list_unfinished():
            return None
        outputs = []
        for sample, tokens in enumerate(job.outputs):
            outputs.append(Output([*tokens], sample=sample, finish_reason=None if sample in job.list_unfinished() else "length"))
        self._describe(outputs[0], job.computation)
        has_finished = any(each.finish_reason for each in outputs)
        return Record(0, len(job.prompt), sum(map(len, job.outputs)), tuple(outputs), (), has_finished)

    async def make_offer(self, stream):
        return await self._server.make_offer(stream, self.jobs[stream]) if stream in self.jobs else None

    def submit(self, stream, job):
        """Give a job its earlier output. Raises EngineError."""
        job.outputs = [stream.list_tokens(0, sample) for sample in range(len(job.outputs))]
        finished = {each.sample for each in stream.earlier_outputs if each.finish_reason}
        for sample, tokens in enumerate(job.outputs):
            if stream.action is Action.RESUME and len(tokens) >= job.max_tokens + (sample in finished):
                raise EngineError(502, "the earlier output exceeds this instance's limits")
        self.jobs[stream] = job

    def record(self, stream, job, step, *, is_first):
        if step.finish_reason == "abort":
            stream.fail(0, "the engine ended the request")
        output = Output(step.tokens, sample=step.sample, finish_reason=step.finish_reason)
        self._describe(output, step.computation)
        stream.add_output(output, len(job.prompt) if is_first else 0)

    def _describe(self, output, produced_by):
        """This release does not say what has produced an output."""


class ProvingAdapter(Adapter):
    """The current plug-in."""

    def start(self, middleware):
        return super().start(middleware) | {Feature.PROOF}

    def submit(self, stream, job):
        if earlier := stream.get_earlier_computation(0):
            self._adopt(stream, job, earlier)
        if not job.image:
            stream.prompt_tokens = job.prompt
        check = (SglangCheck if self._instance.kind == "sglang" else VllmCheck)(self._instance, job, earlier)
        job.computation = earlier
        job.check_arrival = lambda: _refuse_if(stream, check.arrive() or check_room(self._instance, stream, job))
        job.check_step = partial(_check_step, stream, check, self._resolve(job))
        super().submit(stream, job)

    def _adopt(self, stream, job, earlier):
        job.prompt = tuple(stream.earlier_prompt or job.prompt)
        is_prefill = stream.action is Action.PREFILL
        room = self._instance.settings.context - len(job.prompt)
        _refuse_if(stream, computation.find_request_difference(earlier, self._resolve(job), room, is_prefill=is_prefill))
        if not is_prefill:
            job.max_tokens = min(earlier.max_tokens, room)
            job.temperature = earlier.sampling["temperature"]

    def _resolve(self, job):
        return trails.Computation(
            prompt=computation.digest_prompt(job.prompt, [job.image] if job.image else ()),
            max_tokens=job.max_tokens,
            sampling={"temperature": job.temperature},
            settings={"reasoning parser": "think"} if self._instance.settings.has_parser else {},
        )

    def _describe(self, output, produced_by):
        output.computation = produced_by


def _check_step(stream, check, resolved):
    report = check.step()
    _refuse_if(stream, report.difference)
    stream.note_versions(report.versions)
    return replace(
        resolved, weights=report.weights, adapter=report.adapter, has_stale_kv=report.has_stale_kv, versions=report.versions
    )


def _refuse_if(stream, difference):
    if difference:
        stream.refuse(difference)
        raise EngineError(500, "the plug-in has refused the request")
