"""``kvferry verify`` and AuditPrompt on fake reference workers. tests/system/e2e/test_verify.py has the real engine."""

import asyncio
from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

from kvferry.cli import main
from kvferry.common.protocol.generation import Token, TokenLogprob
from kvferry.errors import PeerUnavailableError
from kvferry.layout import DType
from kvferry.router.audit.logprobs import measure_difference
from tests.fakes.cluster import eventually, serving
from tests.fakes.verify import ADMIN_KEY, select
from tests.fakes.vllm import listening
from tests.router.audit.audited_fleet import AuditedVllm


@pytest.fixture(autouse=True)
def skip_evictions(monkeypatch):
    """Fake sidecars have no blocks to evict."""
    monkeypatch.setattr("kvferry.cli.verify.session.Session.evict", AsyncMock())


async def verify(router):
    return await asyncio.to_thread(main, ["verify", f"--router={router.url}", f"--admin-key={ADMIN_KEY}", select("hand-off")])


def build_token(logprobs):
    return Token(next(iter(logprobs)), top=tuple(TokenLogprob(*each) for each in logprobs.items()))


@pytest.mark.parametrize(
    ("other", "expected"),
    [
        ({2: -1.0, 1: -1.001, 3: -3.0}, 0.001),
        ({1: -1.0, 2: -1.001, 4: -3.0}, 0.0),
        ({1: -1.0, 2: -1.5, 3: -3.0}, 0.499),
        ({4: -1.0, 5: -1.001, 6: -3.0}, 2.0),
    ],
)
def test_ties_are_no_difference_but_other_tokens_are(other, expected):
    ours = build_token({1: -1.0, 2: -1.001, 3: -3.0})
    theirs = build_token(other)
    assert measure_difference(ours, theirs) == measure_difference(theirs, ours) == pytest.approx(expected)


@pytest.mark.parametrize(("fault", "status"), [({}, 0), ({"wrong": "hand-off"}, 1)])
async def test_each_engine_of_a_mixed_fleet_gets_its_own_check(nodes, hub, capsys, fault, status):
    hub.answer = ()
    kept = {}
    async with (
        listening(AuditedVllm(kept)) as prefill,
        listening(AuditedVllm(kept, **fault)) as decode,
        serving(nodes, prefill=(prefill,), decode=(decode,), admin_key=ADMIN_KEY) as router,
    ):
        records = router.router.cluster.registry.records
        await eventually(lambda: sum(each.is_ready for each in records.values()) == 4, "all instances are ready")
        assert await verify(router) == status
    rows = [line for line in capsys.readouterr().out.splitlines() if " hand-off " in line and ": " in line]
    [reference] = [row for row in rows if "log probabilities" in row]
    assert "right      hand-off p → d" in reference
    assert len(rows) == 2


async def test_failed_handoff_is_not_tested(nodes, hub, capsys):
    hub.answer = ()
    nodes[0].script.prefill_errors.append(PeerUnavailableError("the data port is closed"))
    async with serving(nodes, admin_key=ADMIN_KEY) as router:
        assert await verify(router) == 1
    assert "not tested hand-off p → d: the data port is closed" in capsys.readouterr().out


async def test_16_bit_types_are_skipped_and_do_not_pass(nodes, capsys):
    for node in nodes:
        node.layout = replace(node.layout, dtype=DType.BFLOAT16)
    async with serving(nodes, admin_key=ADMIN_KEY) as router:
        assert await verify(router) == 1
    assert "skipped    instance p: rounding in bfloat16" in capsys.readouterr().out


async def test_requests_that_the_reference_engine_cannot_serve_are_refused(nodes):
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
    async with serving(nodes, admin_key=ADMIN_KEY) as router:
        for change in changes:
            body = {"instances": pair, "token_ids": [1, 2]} | change
            response = await router.http.post(
                "/admin/api/AuditPrompt", json=body, headers={"authorization": f"Bearer {ADMIN_KEY}"}
            )
            assert response.status_code == 400, change
    assert not nodes[0].prefills
