"""Withdrawals by NaNs, audits and operators, over fake vLLM servers that have the real middleware and state."""

import asyncio
import json
from dataclasses import dataclass, replace

import httpx
import msgspec
import pytest
from aiohttp import web

import kvferry
from kvferry.cli import main
from kvferry.common.protocol.withdrawals import PATH, STATUS_HEADER, Order, Reply, Withdrawal
from kvferry.config import Common, DaemonConfig
from kvferry.kvstore.daemon.main import serve
from kvferry.workers.resume.asgi import respond
from kvferry.workers.withdrawal.middleware import WithdrawalMiddleware
from kvferry.workers.withdrawal.state import WithdrawalState
from tests.fakes import https, stores, vllm
from tests.fakes.cluster import eventually, serving
from tests.fakes.verify import ADMIN_KEY
from tests.router.audit.audited_fleet import REQUEST, AuditedVllm
from tests.support.daemons import FINGERPRINT, LAYOUT
from tests.workers.conftest import SPEC, random_kv


@dataclass
class NanVllm(AuditedVllm):
    is_faulty: bool = False
    has_feature: bool = True
    num_canaries: int = 0

    def __post_init__(self):
        self.restart()

    def restart(self):
        self.salts = []
        self.state = WithdrawalState(self.salts.append)
        self._transport = httpx.ASGITransport(WithdrawalMiddleware(lambda _, __, send: respond(send, 200, b""), self._call))

    async def handle(self, request):
        body = await request.read()
        if self.status == 200 and self.has_feature and request.path in (PATH, "/health"):
            inner = httpx.Request(request.method, str(request.url), headers=dict(request.headers), content=body)
            response = await self._transport.handle_async_request(inner)
            headers = {STATUS_HEADER: response.headers.get(STATUS_HEADER, "")}
            return web.Response(status=response.status_code, headers=headers, body=await response.aread())
        if self.status == 200 and b'"logprobs":0' in body:
            self.num_canaries += 1
            event = {"choices": [{"logprobs": {"token_logprobs": [None if self.is_faulty else -1.0]}}]}
            return web.Response(text=f"data: {json.dumps(event)}\n\n")
        return await super().handle(request)

    async def _call(self, order):
        return [self.state.exchange(order)]


@pytest.fixture(autouse=True)
def _fast_fakes(monkeypatch):
    monkeypatch.setattr(vllm, "FakeVllm", NanVllm)
    monkeypatch.setattr(stores, "FakeVllm", NanVllm)
    monkeypatch.setattr(Common, "set_up_tool", lambda *_: None)
    monkeypatch.setattr("kvferry.workers.withdrawal.middleware._MIN_READ_INTERVAL_SECONDS", 0)
    for name in ("cluster._POLL_SECONDS", "fleet.pairs._HEALTH_CHECK_SECONDS", "fleet.pairs._MAX_RETRY_SECONDS"):
        monkeypatch.setattr(f"kvferry.router.{name}", 0.1)
    for name in ("_POLL_SECONDS", "_CANARY_SECONDS", "_LOST_SECONDS"):
        monkeypatch.setattr(f"kvferry.router.backends.proxy.withdrawal.nans.{name}", 0.1)


async def run_command(fleet, *arguments):
    trust = [f"--http-ca-file={https.get_ca_file()}"] if https.IS_ON else []
    return await asyncio.to_thread(main, [*arguments, f"--router={fleet.http.base_url}", *trust])


async def wait_for_warning(fleet, text):
    return await fleet.until(lambda body: text in str(body["warnings"]))


def list_unready(body):
    return [each["name"] for each in body["instances"] if each["state"] != "ready"]


async def test_source_of_nans_is_withdrawn_on_every_router_until_it_restarts_and_its_receiver_stays(capsys):
    async with vllm.vllm_cluster(({"is_faulty": True},), ({},)) as fleet:
        [source] = fleet.prefill
        [receiver] = fleet.decode
        receiver.state.num_nan_steps += 1
        assert list_unready(await wait_for_warning(fleet, "is withdrawn")) == [source.url]
        await eventually(lambda: source.salts and receiver.salts, "both have dropped their KV")
        assert source.salts != receiver.salts
        assert (await fleet.ask()).json()["kvferry"]["prefill"] == receiver.url
        await run_command(fleet, "status")
        assert "computed NaN for a test prompt" in " ".join(capsys.readouterr().out.split())

        keys = fleet.cluster.router.authenticator.state
        async with serving([], wait_ready=False, keys=keys, prefill=(source.url,), decode=(receiver.url,)) as later:
            other = vllm.VllmCluster(later.http, [], [], later)
            await other.until(lambda body: "is withdrawn" in str(body["warnings"]) and list_unready(body) == [source.url])
            source.is_faulty = False
            source.restart()
            for router in (fleet, other):
                await router.until(lambda body: not list_unready(body))
        assert source.salts[-1:] == receiver.salts


async def test_instance_that_reports_its_own_withdrawal_of_another_drops_only_kv():
    async with vllm.vllm_cluster(({},), ({},)) as fleet:
        [reporter] = fleet.prefill
        [other] = fleet.decode
        reporter.state.exchange(msgspec.json.encode(Order([Withdrawal(other.url, other.url, ("m",), 1, "it says so")])))
        await eventually(lambda: other.salts, "the withdrawal of KV is passed on")
        assert other.salts == reporter.salts
        assert list_unready(await fleet.until(lambda _: True)) == []


async def test_instance_cannot_lift_its_own_withdrawal(monkeypatch):
    monkeypatch.setattr("kvferry.router.backends.proxy.withdrawal.keeper._MIN_UNSIGNED_SECONDS", 0)
    async with vllm.vllm_cluster(({"is_faulty": True},), ({},)) as fleet:
        [source] = fleet.prefill
        [receiver] = fleet.decode
        receiver.state.num_nan_steps += 1
        await wait_for_warning(fleet, "is withdrawn")
        backend = fleet.cluster.router.backend.vllm
        [withdrawal] = backend.withdrawals.list_all()
        source.state.exchange(msgspec.json.encode(Order([msgspec.structs.replace(withdrawal, is_lifted=True)])))
        assert await backend.withdrawals.is_withdrawn(backend.monitors[source.url])
        await backend.withdrawals.spread(withdrawal.models)
        assert msgspec.json.decode(receiver.state.exchange(b"{}"), type=Reply).withdrawals == [withdrawal]


@pytest.mark.parametrize(("is_faulty", "warning"), [(False, "withdraw --kv-only"), (True, "Check the weights")])
async def test_nans_on_every_instance_withdraw_nothing(is_faulty, warning):
    async with vllm.vllm_cluster(({"is_faulty": is_faulty},), ({"is_faulty": is_faulty},)) as fleet:
        servers = fleet.prefill + fleet.decode

        def report_nans():
            for server in servers:
                server.state.num_nan_steps += 1
            return all(each.num_canaries > 4 for each in servers)

        await eventually(report_nans, "each instance was examined repeatedly", 40)
        assert not list_unready(await wait_for_warning(fleet, warning))
        assert not any(each.salts for each in servers)


async def test_kv_is_withdrawn_if_its_source_dies_before_a_canary():
    async with vllm.vllm_cluster(({},), ({},)) as fleet:
        [watcher, _] = fleet.cluster.router.admin.withdrawer._watchers
        await eventually(lambda: sum(each.ready_at > 0 for each in watcher._instances.values()) == 2, "both are watched")
        fleet.prefill[0].status = 503
        fleet.decode[0].state.num_nan_steps += 1
        await wait_for_warning(fleet, "was lost")
        fleet.prefill[0].status = 200
        await fleet.until(lambda body: not list_unready(body) and fleet.decode[0].salts)
        assert fleet.prefill[0].salts == fleet.decode[0].salts


async def report_finding(fleet, first_token, num_tokens=40):
    """Send a prompt that an audit finds wrong, and return the router's warning."""

    async def list_findings():
        warnings = (await fleet.http.post("/admin/api/GetCluster", json={})).json()["warnings"]
        return [each["message"] for each in warnings if each["message"].startswith("An audit found")]

    async def has_ended():
        fleet.cluster.router.admin._replies.clear()
        return len(await list_findings()) > num_before

    num_before = len(await list_findings())
    await fleet.http.post("/v1/completions", json=REQUEST | {"prompt": list(range(first_token, first_token + num_tokens))})
    await eventually(has_ended, "the prompt is audited")
    return (await list_findings())[-1]


async def test_audits_withdraw_an_instance_only_on_several_independent_prompts():
    async with vllm.vllm_cluster(
        ({"wrong": "computation"},), ({"wrong": "hand-off"},), admin_key=ADMIN_KEY, audit_rate=1.0
    ) as fleet:
        [source] = fleet.prefill
        [receiver] = fleet.decode
        await fleet.until(lambda body: not list_unready(body))
        for num_tokens in (40, 40, 45):  # A prompt, its retry and its next turn.
            assert "not withdrawn: it was wrong on 1 independent prompt" in await report_finding(fleet, 0, num_tokens)
        assert len(source.list_bodies("evict")) == len(receiver.list_bodies("evict")) == 3
        assert "2 independent prompts" in await report_finding(fleet, 100)
        assert not receiver.salts

        assert "The instance is withdrawn" in await report_finding(fleet, 200)
        assert list_unready(await wait_for_warning(fleet, "an audit found")) == [source.url]
        await eventually(lambda: receiver.salts, "the receiver has dropped its KV")

        assert await run_command(fleet, "withdraw", "--undo", source.url, f"--admin-key={ADMIN_KEY}") == 0
        await fleet.until(lambda body: not list_unready(body))
        assert "1 independent prompt" in await report_finding(fleet, 300)


async def test_audits_that_blame_most_instances_withdraw_none():
    faulty = {"wrong": "computation"}
    async with vllm.vllm_cluster((faulty, faulty), ({"wrong": "hand-off"},), admin_key=ADMIN_KEY, audit_rate=1.0) as fleet:
        for number in range(4):
            # The first finding is about one instance, and all further ones about the other.
            away = fleet.prefill[number > 0]
            for server in fleet.prefill:
                server.status = 503 if server is away else 200
            await fleet.until(lambda body, away=away: list_unready(body) == [away.url])
            warning = await report_finding(fleet, 100 * number)
        assert "audits have blamed 2 of 3 instances, so their threshold is more likely at fault" in warning
        assert not fleet.decode[0].salts


async def test_command_names_the_engines_that_keep_their_kv_and_they_stay_in_service(capsys, monkeypatch):
    monkeypatch.setattr("kvferry.workers.withdrawal.middleware.read_key", lambda: "not the router's key")
    async with vllm.vllm_cluster(({"has_feature": False},), ({},), admin_key=ADMIN_KEY) as fleet:
        assert await run_command(fleet, "withdraw", "--kv-only", "m", f"--admin-key={ADMIN_KEY}") == 1
        output = capsys.readouterr().out
        assert f"{fleet.prefill[0].url}: it runs without the feature" in output
        assert f"{fleet.decode[0].url}: {PATH} returned HTTP 403" in output
        assert not fleet.decode[0].salts
        assert (await fleet.ask()).is_success
        assert (await fleet.http.post(fleet.decode[0].url + PATH, content=b"[")).status_code == 400


async def test_command_erases_the_engines_stores_but_not_a_clients_data_and_can_be_undone(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(stores, "FINGERPRINT", replace(FINGERPRINT, dtype="float16, vLLM's, plain"))
    monkeypatch.setenv("KVFERRY_ADMIN_KEY", stores.ADMIN_KEY)
    async with stores.store_fleet(tmp_path) as fleet:
        for name in ("p", "d"):
            await fleet.add(name)
            await fleet.store(name, "x" * 3 * LAYOUT.block_tokens)
        config = DaemonConfig(node="c", socket_dir=tmp_path / "c", directory=fleet.target, pool_bytes=4096, store_bytes=1 << 20)
        await fleet.stack.enter_async_context(serve(config))
        client = await fleet.stack.enter_async_context(kvferry.AsyncClient(replace(SPEC, model="m"), config.socket_dir))
        await client.put(list(range(8)), random_kv(8))
        await client.put_value("key", b"value")
        nodes = fleet.cluster.router.cluster.registry.nodes
        await eventually(lambda: any(each.worker and each.sidecar == "c" for each in nodes()), "the client's pool is listed")

        assert await run_command(fleet, "withdraw", "unknown") != 0
        assert await run_command(fleet, "withdraw", "d") == 0
        assert capsys.readouterr().out.splitlines()[-1] == (
            "withdrew d and the KV of m: dropped the prefix caches of 1 of 1 instance in service; "
            "erased the stores: 3 of 3 sidecars done, 6 blocks (memory 6)"
        )
        assert await client.get_value("key") == b"value"
        assert (await fleet.ask()).status_code == 503  # It is not even a last resort.

        assert await run_command(fleet, "withdraw", "--undo", "d") == 0
        await fleet.until(lambda body: not list_unready(body))
        assert fleet.servers["d"].salts[-1:] == fleet.servers["p"].salts
        assert (await fleet.ask()).is_success
