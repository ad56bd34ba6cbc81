"""The turns, moves and failovers of ``kvferry verify``, through real routers over fake vLLM servers that record trails."""

import asyncio
import contextlib
import json
from dataclasses import dataclass, replace
from types import SimpleNamespace

import msgspec
import pytest
from aiohttp import web

from kvferry.common.protocol.trails import ACTION_HEADER, FEATURES_HEADER, FIELD, Output, Record
from tests.fakes import vllm
from tests.fakes.balancer import balancing
from tests.fakes.cluster import eventually, serving, stream_events
from tests.fakes.verify import ADMIN_KEY, CONTINUATIONS, select
from tests.router.audit.audited_fleet import AuditedVllm, run_verify

ADMIN = {"authorization": f"Bearer {ADMIN_KEY}"}
FEATURE_OFF = {"feature": "gpudirect", "reason": "the KV cache cannot be exported: /dev/secret"}


@dataclass
class ResumingVllm(AuditedVllm):
    """Generates the tokens 0, 1, 2 and so on. A stream with a ``user`` ends only once ``release`` is set."""

    refuses: bool = False
    num_resumed: int = 0
    release: asyncio.Event | None = None

    async def handle(self, request):
        if request.path == "/health":
            return web.Response(headers={FEATURES_HEADER: "resume, proof"})
        if request.path.endswith("/kvferry/features"):
            headers = dict.fromkeys((ACTION_HEADER, FEATURES_HEADER), "probe")
            return web.json_response({"off": [FEATURE_OFF], "headers": [*headers]}, headers=headers)
        action = request.headers.get(ACTION_HEADER, "").partition(" ")[0]
        self.num_resumed += action == "resume"
        if action == "prompt" or (action == "resume" and self.refuses):
            return web.json_response({"error": {"message": "it has no room"}}, status=409)
        if action and (await request.json()).get("stream"):
            return await self._stream(request, await request.json())
        return await super().handle(request)

    async def _stream(self, request, body):
        known = set(self.sketches)
        self._complete(body)
        unfinished = {id_: self.sketches.pop(id_) for id_ in self.sketches.keys() - known}
        response = web.StreamResponse(headers={"content-type": "text/event-stream", ACTION_HEADER: "record"})
        await response.prepare(request)
        with contextlib.suppress(ConnectionError):
            for token in range(count_earlier(body), body["max_tokens"]):
                is_last = token == body["max_tokens"] - 1
                if is_last and "user" in body:
                    await self.release.wait()
                if token > count_earlier(body):  # The first token comes with the KV, before any step.
                    self.sketches |= unfinished
                    unfinished = {}
                record = Record(0, len(body["prompt"]), token + 1, (Output([token]),))
                choice = {"index": 0, "text": f"{token} ", "finish_reason": "length" if is_last else None}
                await response.write(b"data: %b\n\n" % msgspec.json.encode({"choices": [choice], FIELD: record}))
                await asyncio.sleep(0.002 * token)  # Even on a busy machine, a move ends before the stream does.
            await response.write(b"data: [DONE]\n\n")
        return response

    def _complete(self, body):
        known = set(self.sketches)
        answer = super()._complete(body | {"prompt": [*body["prompt"], *range(count_earlier(body))]})
        is_hit = answer["usage"]["prompt_tokens_details"]["cached_tokens"] > 0
        for id_ in self.sketches.keys() - known:
            if is_hit and not self.sketches[id_].num_loaded:
                self.sketches[id_] = replace(self.sketches[id_], num_cached=16)
        return answer | {"choices": [{"token_ids": [*range(body["max_tokens"])]}]}


def count_earlier(body):
    return len(body.get(FIELD, "").splitlines())


@contextlib.asynccontextmanager
async def start(*decodes, **options):
    """Yield one prefill instance and ``decodes`` behind two routers and their load balancer."""
    kept = {}
    release = asyncio.Event()
    engines = [ResumingVllm(kept, release=release, **each) for each in ({}, *decodes)]
    async with contextlib.AsyncExitStack() as stack:
        urls = tuple([await stack.enter_async_context(vllm.listening(each)) for each in engines])
        options |= {"wait_ready": False, "prefill": urls[:1], "decode": urls[1:], "admin_key": ADMIN_KEY}
        routers = [await stack.enter_async_context(serving([], **options)) for _ in range(2)]
        await eventually(lambda: all(count_described(each) == len(urls) for each in routers), "all instances are ready")
        url = await stack.enter_async_context(balancing([each.url for each in routers]))
        yield SimpleNamespace(http=SimpleNamespace(base_url=url), routers=routers, decode=engines[1:], release=release, urls=urls)


def count_described(router):
    return sum(each.is_ready and bool(each.features_off) for each in router.router.cluster.registry.records.values())


async def verify(fleet, folder):
    """Return the exit status, and the report's rows and notes by their checks and routes."""
    status = await run_verify(fleet, f"--admin-key={ADMIN_KEY}", f"--report={folder}/report.json", select(*CONTINUATIONS))
    report = json.loads((folder / "report.json").read_text())
    return status, {(row["check"], row["route"]): row for row in report["results"] + report["notes"]}


def list_outcomes(rows, check):
    return sorted(row["outcome"] for row in rows.values() if row["check"] == check)


async def check_nothing_is_blamed(fleet):
    for router in fleet.routers:
        metrics = await router.metrics()
        assert "kvferry_stream_failovers_total{" not in metrics
        assert "kvferry_request_retries_total{" not in metrics
        assert all(each.is_ready for each in router.router.cluster.registry.records.values())


async def test_migrations_and_failovers_forced_by_the_verify_command_do_not_disturb_other_streams(tmp_path):
    async with start({}, {}) as fleet:
        body = {"model": "m", "prompt": [1, 2], "max_tokens": 3, "stream": True, "user": "bystander"}
        others = asyncio.gather(*(each.http.post("/v1/completions", json=body, timeout=120) for each in fleet.routers * 2))
        await eventually(lambda: sum(each.fetched for each in fleet.decode) == 4, "the other streams run")
        status, rows = await verify(fleet, tmp_path)
        fleet.release.set()
        assert [len(stream_events(each)) for each in await others] == [3] * 4
        assert [each.num_resumed for each in fleet.decode] == [2, 2]
        assert not any(each.sketches for each in fleet.decode)
        await check_nothing_is_blamed(fleet)
    assert status == 0
    assert [list_outcomes(rows, check) for check in CONTINUATIONS] == [["right", "right"]] * 3
    assert rows["move", "decode-0 → decode-1"]["coverage"]["min_block_fault"] > 0
    [feature] = [row for row in rows.values() if row["outcome"] == "off"]
    assert feature["detail"] == "gpudirect (unexpected), because the KV cache cannot be exported"


async def test_verify_command_reports_wrong_kv_and_refused_migrations_without_suspending_an_instance(tmp_path, capsys):
    async with start({"wrong": "hand-off"}, {"refuses": True}) as fleet:
        status, rows = await verify(fleet, tmp_path)
        assert [each.num_resumed for each in fleet.decode] == [2, 2]
        await check_nothing_is_blamed(fleet)
    assert status == 1
    assert list_outcomes(rows, "move") == list_outcomes(rows, "failover") == ["not tested", "wrong"]
    assert list_outcomes(rows, "turn") == ["right", "wrong"]
    assert capsys.readouterr().out.count("it has no room") == 2


@pytest.mark.parametrize(("max_failovers", "failover"), [(0, "skipped"), (1, "right")])
async def test_verify_skips_the_migration_and_failover_checks_if_the_fleet_lacks_those_features(
    tmp_path, max_failovers, failover
):
    async with start({}, max_failovers=max_failovers) as fleet:
        status, rows = await verify(fleet, tmp_path)
    assert (status, list_outcomes(rows, "move"), list_outcomes(rows, "failover")) == (0, ["skipped"], [failover])


async def test_invalid_verify_call_gets_an_error_that_names_the_field():
    async with start({}) as fleet:
        prefill, decode = ({"name": url} for url in fleet.urls)
        valid = {"instances": [prefill, decode], "token_ids": [1], "max_output_tokens": 9}
        for field, fields in (
            ("interruption", {"interruption": "drain", "destination": decode}),
            ("interruption", {"interruption": "move"}),
            ("destination", {"interruption": "move", "destination": decode}),
            ("destination", {"interruption": "failover", "destination": prefill}),
            ("next_turn_token_ids", {"next_turn_token_ids": [1], "max_output_tokens": 0}),
            ("keep_sketch", {"keep_sketch": True}),
            ("max_output_tokens", {"max_output_tokens": 1}),
        ):
            response = await fleet.routers[0].http.post("/admin/api/AuditPrompt", json=valid | fields, headers=ADMIN)
            assert (response.status_code, response.json()["message"].partition(":")[0]) == (400, field)
