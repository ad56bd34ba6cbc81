"""A router that has just started audits fake vLLM servers, which speak version 1 of the protocol and have the noise of FP8."""

import asyncio
import re
from dataclasses import dataclass, replace

import pytest

from kvferry.common.protocol.audits import PARAM
from tests.fakes import vllm
from tests.fakes.cluster import eventually
from tests.fakes.noisy_kv import FP8, compute, draw_kv, shift, split
from tests.fakes.verify import ADMIN_KEY
from tests.router.audit.audited_fleet import ENGINE, REQUEST, AuditedVllm, records

KV = draw_kv(0, (24, 3, 8))


@dataclass
class NoisyVllm(AuditedVllm):
    """``fault`` changes the KV that the prefill instance computes, or that the decode instance receives."""

    is_prefill: bool = False
    level: float = 1.0
    is_deterministic: bool = True
    fault: str = ""
    num_sketches: int = 0

    def _complete(self, body):
        answer = super()._complete(body)
        id_ = body.get("kv_transfer_params", {}).get(PARAM, {}).get("id")
        if sketch := self.sketches.get(id_):
            parts = self._sketch(is_received=bool(sketch.num_loaded))
            self.sketches[id_] = replace(sketch, engine=replace(ENGINE, details=FP8), parts=tuple(parts))
        return answer

    def _sketch(self, is_received):
        is_from_prefill = self.is_prefill or is_received
        kv = compute(KV, is_from_prefill + (0 if self.is_deterministic else 2 * self.num_sketches), self.level)
        self.num_sketches += 1
        if self.fault == "scale" and is_received:
            kv *= 1.08
        if self.fault == "weights" and is_from_prefill:
            kv = shift(kv, 0.07, 9)
        has_states = self.fault == "no states" and not is_received
        return split(kv, 2 if self.is_prefill else 1) + (split(KV, tensor="state 0") if has_states else [])


@pytest.mark.parametrize(
    ("settings", "outcome"),
    [
        ({"level": 1.4}, "right"),
        ({"is_deterministic": False}, "right"),
        ({"level": 0.1, "fault": "scale"}, "wrong"),
        ({"level": 0.1, "fault": "weights"}, "wrong"),
        ({"level": 0.1, "fault": "no states"}, "untested"),
    ],
    ids=str,
)
async def test_router_evicts_wrong_kv_but_tolerates_numerical_noise(monkeypatch, settings, outcome):
    monkeypatch.setattr(vllm, "FakeVllm", NoisyVllm)
    async with vllm.vllm_cluster((settings | {"is_prefill": True},), (settings,), admin_key=ADMIN_KEY, audit_rate=1.0) as cluster:
        await eventually(lambda: sum(each.is_ready for each in records(cluster)) == 2, "both are ready")
        await cluster.http.post("/v1/completions", json=REQUEST)
        for _ in range(600):
            if outcomes := re.findall(r'kvferry_audits_total{outcome="(\w+)"} 1', (await cluster.http.get("/metrics")).text):
                break
            await asyncio.sleep(0.05)
        assert outcomes == [outcome]
        assert bool(cluster.decode[0].list_bodies("evict")) == (outcome == "wrong")
        warnings = (await cluster.http.post("/admin/api/GetCluster", json={})).text
        assert ("compute different KV" in warnings) == (settings.get("fault") == "weights")
