"""Audits of SGLang's pools in device memory."""

from array import array
from types import SimpleNamespace
from unittest import mock

import pytest
import torch

from kvferry.common.protocol.audits import VERSION, Action, Engine, Order, Sketch
from kvferry.workers.sglang.audit.layers import Prompt
from kvferry.workers.sglang.audit.reading import Reading
from kvferry.workers.sglang.audit.sketcher import Sketcher
from kvferry.workers.sglang.compat import audit_holds
from tests.sglang.cache.state_pools import MODELS
from tests.system.cuda.conftest import GPU
from tests.system.cuda.kernels import busy_gpu
from tests.system.cuda.with_sglang.rank import build_pools

WINDOW = 20


def start_reading(sketcher, prompt):
    reading = Reading(Sketch(Engine(16, 1, 1, 1)), prompt, 0)
    capture = sketcher.capture(prompt, is_running=True)
    reading.watch_slots()
    reading.job.digest(sketcher.list_rows(capture))
    reading.digest_metadata({"token counts": b"1"})
    reading.job.sketch(sketcher.list_pages(capture))
    return reading


@pytest.mark.parametrize(("model", "pp_size"), [*((each, 1) for each in MODELS if each != "draft rings"), ("gated delta net", 2)])
def test_audit_reads_a_finished_requests_kv_before_its_reuse_without_a_step_waiting(model, pp_size, monkeypatch):
    monkeypatch.setattr(audit_holds, "get_parallel", lambda: SimpleNamespace(pp_size=pp_size, attn_cp_size=1))
    monkeypatch.setattr(audit_holds, "reduce_to_min", lambda _, votes: votes)
    monkeypatch.setattr(audit_holds, "move", mock.Mock())
    pools = build_pools(model)
    slots = torch.arange(2 * pools.args.page_size + 3, device=GPU)
    pools.pool.full_to_swa_index_mapping = slots
    prompt = Prompt(array("q", range(len(slots))), slots, 1, slots[1])
    sketcher = Sketcher(pools.registered, pools.geometry, WINDOW, 0, 0)

    def fill(byte):
        for entry in pools.registered:
            for buffer in entry.buffers:
                buffer.items.fill_(byte)

    scheduler = mock.Mock()
    scheduler.request_retirer.release = lambda _: fill(0)
    holds = audit_holds.Holds(scheduler)
    request = mock.Mock()
    with busy_gpu():
        fill(0x31)
        reading = start_reading(sketcher, prompt)
        holds.add(request, reading)
        scheduler.request_retirer.release(request)
    while not reading.job.is_done:
        with busy_gpu():
            scheduler.process_input_requests([])
        torch.cuda.synchronize()
    with busy_gpu():
        share = reading.take_share(Order(Action.COLLECT, "", VERSION), 1)

    fill(0x31)
    expected = start_reading(sketcher, prompt).job
    expected.finish()
    assert not share.obstacle
    assert [*share.records, *reading.job.records] == list(expected.records)
