"""The router's audits over fake vLLM servers, whose KV is a function of the prompt and of the faults that a test sets."""

import asyncio
import contextlib
import json
import random
from types import SimpleNamespace

import pytest

from kvferry.common.protocol.audits import PARAM
from kvferry.errors import ConfigError
from kvferry.router.audit.sampling import OVERHEAD_TOKENS, Budget
from tests.fakes import vllm
from tests.fakes.cluster import eventually
from tests.fakes.verify import ADMIN_KEY, select
from tests.router.audit.audited_fleet import REQUEST, AuditedVllm, records, run_verify


@pytest.fixture
def start(monkeypatch):
    monkeypatch.setattr(vllm, "FakeVllm", AuditedVllm)

    @contextlib.asynccontextmanager
    async def start(rate=0.0, **decode):
        async with vllm.vllm_cluster(({},), (decode,), admin_key=ADMIN_KEY, audit_rate=rate) as cluster:
            [prefill] = cluster.prefill
            [decode] = cluster.decode
            await eventually(lambda: len([*filter(None, (each.is_ready for each in records(cluster)))]) == 2, "both are ready")
            yield SimpleNamespace(http=cluster.http, prefill=prefill, decode=decode)

    return start


async def wait_for_audit(fleet, outcome):
    for _ in range(600):
        if f'kvferry_audits_total{{outcome="{outcome}"}} 1.0' in (await fleet.http.get("/metrics")).text:
            return
        await asyncio.sleep(0.05)
    pytest.fail(f"no audit was {outcome}")


async def test_only_admins_can_request_an_audit(start):
    async with start() as fleet:
        assert (await fleet.http.post("/admin/api/AuditPrompt", json={"token_ids": [1]})).status_code == 401
        order = {PARAM: {"action": "collect", "id": "x"}}
        response = await fleet.http.post("/v1/completions", json=REQUEST | {"kv_transfer_params": order})
        assert response.status_code == 400
        assert PARAM not in str(fleet.prefill.asked + fleet.decode.asked)
        assert await run_verify(fleet, "--admin-key=not-the-admin-key-at-all") == 2


async def test_error_for_a_missing_audit_key_names_its_environment_variable(start, capsys):
    async with start(audit_key="") as fleet:
        assert await run_verify(fleet, f"--admin-key={ADMIN_KEY}") == 1
    assert "KVFERRY_AUDIT_KEY or KVFERRY_ADMIN_KEY in its environment" in capsys.readouterr().out
    with pytest.raises(ConfigError, match="KVFERRY_AUDIT_KEY"):
        async with vllm.vllm_cluster(({},), ({},), audit_rate=0.5):
            pass


@pytest.mark.parametrize(
    ("decode", "outcome"),
    [
        ({}, "right"),
        ({"updates": True}, "untested"),
        ({"noise": 0.6}, "untested"),
        ({"ignores_salts": True, "wrong": "hand-off"}, "untested"),
    ],
)
async def test_audit_recomputes_within_the_requests_tenant_and_leaves_no_state_on_the_engines(start, decode, outcome):
    async with start(1.0, **decode) as fleet:
        await fleet.http.post("/v1/completions", json=REQUEST | {"kv_namespace": "acme"})
        await wait_for_audit(fleet, outcome)
        salts = [body["cache_salt"] for body in fleet.decode.list_bodies("recompute")]
        assert len({*salts, "acme"}) == len(salts) + 1 > 1
        assert all(salt.startswith("acme") for salt in salts)
        assert not fleet.prefill.sketches | fleet.decode.sketches


async def test_kv_mismatch_that_a_second_instance_cannot_confirm_is_logged_as_unconfirmed(start, caplog):
    caplog.set_level("INFO", "kvferry.router.audit")
    async with start(1.0, wrong="hand-off") as fleet:
        fleet.prefill.audit_key = "another key"
        await fleet.http.post("/v1/completions", json=REQUEST)
        await wait_for_audit(fleet, "wrong")
    assert "could not confirm it" in caplog.text
    assert "could not audit" not in caplog.text


async def test_verify_report_lists_a_pair_that_an_audit_has_suspended(start, tmp_path):
    async with start(1.0, wrong="hand-off") as fleet:
        await fleet.http.post("/v1/completions", json=REQUEST)
        await wait_for_audit(fleet, "wrong")
        fleet.decode.wrong = ""
        await run_verify(fleet, f"--admin-key={ADMIN_KEY}", f"--report={tmp_path}/report.json", select("hand-off"))
    notes = json.loads((tmp_path / "report.json").read_text())["notes"]
    assert [row["route"] for row in notes if "suspended" in row["detail"]] == ["prefill-0 → decode-0"]


async def test_handoff_of_wrong_kv_suspends_the_prefill_decode_pair(start):
    async with start(1.0, wrong="hand-off") as fleet:
        await fleet.http.post("/v1/completions", json=REQUEST)
        await wait_for_audit(fleet, "wrong")
        assert [len(each.list_bodies("evict")) for each in (fleet.prefill, fleet.decode)] == [0, 1]
        assert "block 1 (keys of head 0) is zero" in (await fleet.http.post("/admin/api/GetCluster", json={})).text
        await fleet.http.post("/v1/completions", json=REQUEST)
        await wait_for_audit(fleet, "right")
        assert fleet.decode.fetched == 1


@pytest.mark.parametrize(
    ("decode", "status", "outcome"), [({}, 0, "right"), ({"wrong": "hand-off"}, 1, "wrong"), ({"loses": True}, 1, "not tested")]
)
async def test_verify_passes_only_if_kv_was_transferred_and_is_correct(start, tmp_path, decode, status, outcome):
    async with start(**decode) as fleet:
        assert await run_verify(fleet, f"--admin-key={ADMIN_KEY}", f"--report={tmp_path}/report.json") == status
    text = (tmp_path / "report.json").read_text()
    assert {row["outcome"] for row in json.loads(text)["results"] if row["check"] != "speed"} == {outcome}
    assert ("127.0.0.1" in text, "1 x fake" in text) == (False, True)


def test_audits_stay_within_their_token_budget_when_most_tokens_are_cached():
    budget = Budget(0.01)
    rng = random.Random(0)
    num_computed = 0
    num_audited = 0
    for _ in range(20_000):
        length = rng.randrange(100, 50_000)
        if rng.random() < 0.01 and budget.is_available:
            budget.spend(length + OVERHEAD_TOKENS)
            num_audited += length
        budget.earn(length // 10)
        num_computed += length // 10
    assert 0.008 * num_computed < num_audited <= 0.01 * num_computed + 50_000
