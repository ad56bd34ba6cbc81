"""Drives the real code with which each engine's scheduler names a step's weights and adapter, and refuses a trail.

A check belongs to one job. ``arrive`` returns a difference or nothing, and ``step`` returns the scheduler's report.
"""

from __future__ import annotations

import math
from types import SimpleNamespace

from kvferry.workers.resume.room import Occupancy, Room
from kvferry.workers.sglang.request.tracker import ComputationTracker
from kvferry.workers.vllm.identity.timeline import BASE, RankChanges
from kvferry.workers.vllm.resume.messages import ModelOrder, ModelReport, encode, take_report
from kvferry.workers.vllm.resume.model_check import ModelCheck
from tests.sim.rollout.weight_names import describe_for_sglang, identify

_ADAPTER_IDS = {"x": 1, "y": 2}


def check_room(instance, stream, job):
    if not stream.is_move:
        return None
    scheduler = instance.scheduler
    num_free = instance.settings.capacity - scheduler.count_used_tokens(job.rank)
    occupancy = Occupancy(scheduler.list_arrived(job.rank), math.inf, num_free)
    return None if scheduler.rooms.setdefault(job.rank, Room()).admit(job, job.count_tokens(), occupancy) else "room"


class SglangCheck:
    def __init__(self, instance, job, earlier):
        self._instance = instance
        self._job = job
        self._tracker = ComputationTracker(earlier, job.adapter, job.max_tokens, is_stream=True)
        self._has_kv = False

    def arrive(self):
        self._tracker.check_arrival(describe_for_sglang(self._instance.weights_name), is_prefill=not self._instance.decodes)
        return self._tracker.report.difference

    def step(self):
        if not self._has_kv:
            self._has_kv = True
            if kv := self._job.received.get(0):
                self._tracker.note_kv(describe_for_sglang(kv.weights_name), is_moved=kv.holder.decodes)
            else:
                self._tracker.note_kv(describe_for_sglang(self._instance.weights_name), is_moved=False)
        self._tracker.check_step(describe_for_sglang(self._instance.weights_name))
        return self._tracker.report


class VllmCheck:
    """Each job has a scheduler of its own, because the modelled engine runs its jobs' steps independently."""

    def __init__(self, instance, job, earlier):
        self._instance = instance
        self._adapter = job.adapter
        self._check = ModelCheck()
        self._rank = RankChanges(0)
        self._weights_name = ""
        self._report = None
        order = ModelOrder(job.id, earlier.weights, earlier.adapter) if earlier else ModelOrder()
        self._request = SimpleNamespace(
            request_id=job.id,
            sampling_params=SimpleNamespace(extra_args=encode(order)),
            lora_request=SimpleNamespace(lora_int_id=_ADAPTER_IDS[job.adapter]) if job.adapter else None,
            cache_salt=None,
        )

    def arrive(self):
        self._run_step({})
        self._check.add_request(self._request)
        self._check.prepare(self._request, 0, may_have_changed=False)
        refusals, _ = self._run_step({})
        return refusals.get(self._request.request_id)

    def step(self):
        id_ = self._request.request_id
        if self._report is None:  # The model computes or checks a job's KV only now, however long it has waited.
            self._run_step({})
            self._check.prepare(self._request, 0, may_have_changed=False)
        if self._adapter and self._report is None:  # A rank loads an adapter in the step that first needs it.
            self._rank.add(_ADAPTER_IDS[self._adapter], self._adapter)
        refusals, reports = self._run_step({id_: 1})
        if refusals:
            return ModelReport(difference=refusals[id_])
        output = SimpleNamespace(request_id=id_, new_token_ids=[0], kv_transfer_params=None)
        self._check.add_reports([output], reports)
        self._report = take_report(output) or self._report
        return self._report

    def _run_step(self, num_scheduled_tokens):
        if self._weights_name != self._instance.weights_name:
            self._weights_name = self._instance.weights_name
            self._rank.add(BASE, self._weights_name, identify(self._weights_name))
        step = SimpleNamespace(num_scheduled_tokens=num_scheduled_tokens)
        self._check.plan_step(step)
        self._rank.last_step = self._check.last_planned_step
        return self._check.check_step(step, self._rank.take())
