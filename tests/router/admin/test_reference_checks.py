"""``kvferry verify`` and AuditPrompt on reference workers with a mock model. tests/system/e2e/test_verify.py has a real one."""

import asyncio
from dataclasses import replace

import pytest

from kvferry.cli import main
from kvferry.router.audit.logprobs import measure_difference
from tests.fakes.cluster import eventually
from tests.fakes.verify import ADMIN_KEY, call, select
from tests.fakes.vllm import listening
from tests.router.audit.audited_fleet import AuditedVllm
from tests.router.backends.reference.rig import create_pair, routing


async def verify(router):
    return await asyncio.to_thread(main, ["verify", f"--router={router.url}", f"--admin-key={ADMIN_KEY}", select("hand-off")])


@pytest.mark.parametrize(
    ("theirs", "expected"),
    [
        ({"b": -1.0, "a": -1.001, "c": -3.0}, 0.001),
        ({"a": -1.0, "b": -1.001, "d": -3.0}, 0.0),
        ({"a": -1.0, "b": -1.5, "c": -3.0}, 0.499),
        ({"d": -1.0, "e": -1.001, "f": -3.0}, 2.0),
    ],
)
def test_ties_are_no_difference_but_other_tokens_are(theirs, expected):
    ours = {"a": -1.0, "b": -1.001, "c": -3.0}
    assert measure_difference(ours, theirs) == measure_difference(theirs, ours) == pytest.approx(expected)


@pytest.mark.parametrize(("fault", "status"), [({}, 0), ({"wrong": "hand-off"}, 1)])
async def test_each_engine_of_a_mixed_fleet_gets_its_own_check(tmp_path, capsys, fault, status):
    kept = {}
    async with (
        listening(AuditedVllm(kept)) as prefill,
        listening(AuditedVllm(kept, **fault)) as decode,
        routing(tmp_path, *create_pair(), prefill=(prefill,), decode=(decode,), admin_key=ADMIN_KEY) as router,
    ):
        records = router.router.cluster.registry.records
        await eventually(lambda: sum(each.is_ready for each in records.values()) == 4, "all instances are ready")
        assert await verify(router) == status
    rows = [line for line in capsys.readouterr().out.splitlines() if " hand-off " in line and ": " in line]
    [reference] = [row for row in rows if "log probabilities" in row]
    assert "right      hand-off p → d" in reference
    assert len(rows) == 2


async def test_verify_leaves_no_blocks_in_stores_whose_blocks_span_several_pages(tmp_path):
    async with routing(tmp_path, *create_pair(block_tokens=32), admin_key=ADMIN_KEY) as router:
        assert await verify(router) == 0
        assert not (await asyncio.to_thread(call, router.url, "ListPrefixes"))["prefixes"]


async def test_failed_handoff_is_not_tested(tmp_path, capsys):
    prefill, decode = create_pair()
    prefill.model.fail_at = [1]
    async with routing(tmp_path, prefill, decode, admin_key=ADMIN_KEY) as router:
        assert await verify(router) == 1
    assert "not tested hand-off p → d: " in capsys.readouterr().out


async def test_16_bit_types_are_skipped_and_do_not_pass(tmp_path, capsys):
    nodes = create_pair()
    for node in nodes:
        node.model.spec = replace(node.model.spec, dtype="float16")
    async with routing(tmp_path, *nodes, admin_key=ADMIN_KEY) as router:
        assert await verify(router) == 1
    assert "skipped    instance p: rounding in float16" in capsys.readouterr().out


async def test_requests_that_the_reference_engine_cannot_serve_are_refused(tmp_path):
    nodes = create_pair()
    pair = [{"name": "p"}, {"name": "d"}]
    changes = [
        {"instances": pair[::-1]},
        {"instances": pair[:1]},
        {"instances": [pair[0], {"name": "d", "dp_rank": 1}]},
        {"token_ids": []},
        {"model": "absent"},
        {"interruption": "move"},
        {"abort_after_seconds": -1},
    ]
    async with routing(tmp_path, *nodes, admin_key=ADMIN_KEY) as router:
        for change in changes:
            body = {"instances": pair, "token_ids": [1, 2]} | change
            response = await router.http.post(
                "/admin/api/AuditPrompt", json=body, headers={"authorization": f"Bearer {ADMIN_KEY}"}
            )
            assert response.status_code == 400, change
    assert not nodes[0].model.chunks
