"""What ``kvferry verify`` chooses to test, how it judges, and what its report leaves out."""

import asyncio
import json
import signal
from itertools import count, takewhile
from types import SimpleNamespace

import pytest

from kvferry.cli import main
from kvferry.cli.admin_client import RouterApi
from kvferry.cli.verify import routes
from kvferry.cli.verify import session as session_module
from kvferry.cli.verify.report import build_report, render_html, render_json
from kvferry.cli.verify.results import Row, choose_lengths, choose_pairs, judge_speed, summarize
from kvferry.cli.verify.session import Session
from kvferry.errors import PeerUnavailableError
from kvferry.proto import admin_pb2 as pb


@pytest.mark.parametrize(("num_prefills", "num_decodes", "num_dp", "num_pairs"), [(2, 3, 1, 6), (40, 7, 1, 40), (2, 5, 8, 40)])
def test_verify_includes_every_engine_rank_in_at_least_one_prefill_decode_pair(num_prefills, num_decodes, num_dp, num_pairs):
    decodes = {f"d{n}": pb.EngineDescription(num_dp_ranks=num_dp) for n in range(num_decodes)}
    prefills = {f"p{n}": pb.EngineDescription(num_dp_ranks=num_dp, partners=[*decodes, "gone"]) for n in range(num_prefills)}
    pairs = choose_pairs(prefills | decodes)
    assert len(set(pairs)) == num_pairs
    assert {each for pair in pairs for each in pair} == {(name, rank) for name in prefills | decodes for rank in range(num_dp)}


@pytest.mark.parametrize(
    ("path", "rate", "added", "port_rate", "outcome"),
    [
        ("rdma", 20e9, 0.01, 25e9, "right"),
        ("rdma", 1e9, 0.01, 25e9, "slow"),
        ("tcp", 20e9, 0.01, 25e9, "slow"),
        ("tcp", 1e9, 0.01, 0, "right"),
        ("shm", 1e9, 0.01, 25e9, "right"),
        ("shm", 20e9, 0.9, 0, "slow"),
    ],
)
def test_verify_judges_handoff_speed_by_its_transport_and_the_line_rate_of_the_nic_port(path, rate, added, port_rate, outcome):
    large = pb.AuditPromptResponse(path=path, bytes=1 << 28, transfer_seconds=(1 << 28) / rate, added_seconds=added, seconds=1)
    small = pb.AuditPromptResponse(path=path, bytes=1 << 10, transfer_seconds=0.001, added_seconds=0.001, seconds=0.1)
    assert judge_speed("route", [small, large], port_rate).outcome == outcome


@pytest.mark.parametrize("is_sampled", [False, True])
def test_verify_chooses_a_prompt_that_extends_well_into_a_second_prefill_chunk(is_sampled):
    engine = pb.EngineDescription(block_tokens=16, chunk_tokens=128, max_tokens=1024)
    assert max(choose_lengths([engine] * 2, is_sampled=is_sampled)) > 128 + 16


def test_verify_summary_says_if_nothing_or_only_speed_was_checked():
    off = Row("feature", "d", "off", "")
    assert summarize([off]).startswith("Not passed: nothing was checked")
    assert summarize([off, Row("speed", "p → d", "right", "")]) == "Passed: 1 right, 1 off. Only speed was checked, not the KV."


def test_verify_report_does_not_leak_host_names_addresses_or_paths():
    names = {"gpu7.corp-8000-ab": "prefill", "gpu7.corp-8000-ab2": "decode", "http://10.0.0.9:8000": "decode"}
    instances = {name: pb.Instance(name=name, role=role, model="/home/ann/llama") for name, role in names.items()}
    rows = [
        Row("hand-off", "gpu7.corp-8000-ab → gpu7.corp-8000-ab2", "wrong", "<b>", finding={"instance": "gpu7.corp-8000-ab2"}),
        Row("instance", "http://10.0.0.9:8000", "not tested", "its state is unreachable: cannot connect to db.corp:7"),
        Row("load", "/home/ann/llama", "right", ""),
    ]
    report = build_report(rows, instances, {"gpu7.corp-8000-ab": pb.EngineDescription(details={"GPU": "8 x H100"})})
    assert (report["results"][0]["route"], report["passed"]) == ("prefill-0 → decode-0", False)
    for text in (render_json(report), render_html(report)):
        assert "8 x H100" in text
        assert not any(secret in text for secret in ("corp", "10.0.0.9", "ann/"))
    assert "<b>" not in render_html(report)


async def test_verify_evicts_all_its_test_prompts_afterwards_even_if_they_share_a_prefix():
    """A block has one token here, and is named by its prefix. An eviction removes only the batch that it names."""
    batches = [{(1,), (1, 2)}, {(1, 3)}, {(1, 3, 4), (1, 3, 4, 5)}, {(1, 3, 4, 5, 6)}]

    async def call(request, response):
        if isinstance(request, pb.AuditPromptRequest):
            return response()
        tokens = tuple(request.prefix.token_ids)
        if isinstance(request, pb.EvictPrefixRequest):
            batches[:] = [each for each in batches if tokens not in each]
            return response()
        found = [any(tokens[: end + 1] in each for each in batches) for end in range(len(tokens))]
        match = pb.PrefixMatch(num_blocks=len(tokens), num_cached_blocks=sum(takewhile(bool, found)), block_tokens=1)
        match.tiers.add(tier="host", num_blocks=sum(found))
        return response(matches=[match])

    session = Session(SimpleNamespace(call=call))
    session.instances = {"prefill": pb.Instance(engine="sglang", model="m", tiers=[pb.TierUsage(tier="host")])}
    for prompt in ((1, 2, 9), (1, 3, 4, 5, 6, 7)):
        await session.audit("m", (), prompt)
    assert (await session.clean_up(), batches) == ("", [])


@pytest.mark.parametrize(("min_read_tokens", "outcome"), [(100, "right"), (5000, "not tested")])
async def test_verify_command_tries_longer_prompts_to_get_a_store_hit_and_checks_the_loaded_kv(
    monkeypatch, min_read_tokens, outcome
):
    async def call(request, response):
        if isinstance(request, pb.LocatePrefixRequest):
            return response(matches=[{"tiers": [{"tier": "host", "num_blocks": 1}]}])
        id_ = str(request.token_ids[:16])
        if request.keep_sketch:
            return response(outcome="untested", kept={"id": id_}, coverage={})
        assert request.writer.id == id_
        origin = {"instance": "a", "source": "store", "num_loaded_tokens": int(len(request.token_ids) >= min_read_tokens)}
        return response(outcome="right", origins=[origin], coverage={})

    monkeypatch.setattr(session_module, "_POLL_SECONDS", 0)
    session = Session(SimpleNamespace(call=call))
    session.instances = {"a": pb.Instance(engine="vllm", tiers=[pb.TierUsage(tier="host")])}
    session.engines = {"a": pb.EngineDescription(block_tokens=16, max_tokens=8192, vocab_size=1000, num_dp_ranks=1)}
    [job] = routes.plan_jobs(session)
    assert [row.outcome for row in await job.run()] == [outcome]


@pytest.mark.parametrize(
    ("keys", "reads_peers", "expected"),
    [
        ("xyx", True, ("c → a", "right")),
        ("xyz", True, ("b, c → a", "skipped")),
        ("xyx", False, ("c → a", "not tested")),
    ],
)
async def test_verify_skips_a_peer_that_computes_different_block_keys(monkeypatch, keys, reads_peers, expected):
    key_of = dict(zip("abc", keys, strict=True))

    async def call(request, response):
        if isinstance(request, pb.LocatePrefixRequest):
            return response(matches=[{"key": key_of[request.instance], "tiers": [{"tier": "host", "num_blocks": 1}]}])
        if request.keep_sketch:
            return response(outcome="untested", kept={"instance": request.instances[0]}, coverage={})
        is_hit = reads_peers and key_of[request.writer.instance.name] == key_of["a"]
        origin = {"instance": "a", "source": "store", "num_loaded_tokens": int(is_hit)}
        return response(outcome="right", origins=[origin], coverage={})

    monkeypatch.setattr(session_module, "_POLL_SECONDS", 0)
    session = Session(SimpleNamespace(call=call))
    for name in key_of:
        session.instances[name] = pb.Instance(engine="vllm", tiers=[pb.TierUsage(tier="host")])
        session.engines[name] = pb.EngineDescription(block_tokens=16, max_tokens=8192, vocab_size=1000, num_dp_ranks=1)
    job = next(each for each in routes.plan_jobs(session) if each.check.value == "peer")
    assert [(row.route, row.outcome) for row in await job.run()] == [expected]


@pytest.mark.parametrize(
    ("check", "num_misses", "outcome"), [("disk", 0, "right"), ("object", 2, "right"), ("object", 3, "not tested")]
)
async def test_verify_retries_a_prompt_that_misses_the_object_tier_and_reports_not_tested_after_three_misses(
    monkeypatch, check, num_misses, outcome
):
    """A short prompt fills no object of an earlier release, and a long one's window can be uploaded too late."""
    has_loaded = [False] * num_misses + [True]

    async def call(request, response):
        if isinstance(request, pb.LocatePrefixRequest):
            tiers = ["host", "disk"] + ["object"] * (len(request.prefix.token_ids) > 1000)
            return response(matches=[{"tiers": [{"tier": tier, "num_blocks": 1} for tier in tiers]}])
        if isinstance(request, pb.EvictPrefixRequest):
            return response()
        origin = {"instance": "a", "source": "store", "num_loaded_tokens": int(request.skip_engine_cache and has_loaded.pop(0))}
        return response(outcome="right", origins=[origin], coverage={})

    monkeypatch.setattr(session_module, "_POLL_SECONDS", 0)
    monkeypatch.setattr(session_module, "time", SimpleNamespace(monotonic=count().__next__))
    session = Session(SimpleNamespace(call=call))
    session.instances = {"a": pb.Instance(engine="sglang", tiers=[{"tier": tier} for tier in ("host", "disk", "object")])}
    sizes = {"block_tokens": 16, "max_tokens": 2048, "vocab_size": 1000, "num_dp_ranks": 1}
    session.engines = {"a": pb.EngineDescription(**sizes)}
    monkeypatch.setattr(routes, "_ATTEMPTS", [each._replace(upload_seconds=0) for each in routes._ATTEMPTS])
    [job] = [each for each in routes.plan_jobs(session) if each.check.value == check]
    assert [row.outcome for row in await job.run()] == [outcome]


async def test_verify_command_repeats_an_inconclusive_failover_check_with_another_prompt():
    reasons = ["an audit has cut the stream: failover was not possible: the streamed text does not end at a token boundary"]
    reasons.append("d has continued from the prompt alone")

    async def call(request, response):
        if request.interruption and reasons:
            return response(outcome="untested", reason=reasons.pop(), coverage={})
        return response(outcome="right", coverage={})

    session = Session(SimpleNamespace(call=call))
    sizes = {"block_tokens": 16, "max_tokens": 256, "vocab_size": 1000, "num_dp_ranks": 1}
    session.instances = {name: pb.Instance(engine="vllm") for name in "pd"}
    session.engines = {"p": pb.EngineDescription(**sizes, partners=["d"]), "d": pb.EngineDescription(**sizes)}
    [job] = [each for each in routes.plan_jobs(session) if each.check.value == "failover"]
    [row] = await job.run()
    assert (row.outcome, reasons) == ("right", [])
    assert row.detail.startswith("only for plain text")


class FakeRouter:
    """Two pairs with one prefill instance. ``stored`` has the first blocks of the prompts that were served."""

    def __init__(self):
        self.stored = set()
        self.lengths = []
        self.num_timeouts = 0
        self.recomputes_hits = False
        self.stalled = self.signal = self.eviction_error = self.eviction_exception = None

    async def send(self, method, request):
        await asyncio.sleep(0)  # Other tasks run during a real call.
        response = getattr(pb, f"{method}Response")()
        if method == "GetSession":
            response.is_admin = True
        elif method == "ListInstances":
            for name, role in (("p", "prefill"), ("d1", "decode"), ("d2", "decode")):
                response.instances.add(name=name, role=role, engine="vllm", model="m", state="ready").tiers.add(tier="host")
        elif method == "GetCluster":
            pass
        elif method == "EvictPrefix":
            if self.eviction_exception:
                raise self.eviction_exception
            self.stored.discard(tuple(request.prefix.token_ids))
            response.operation.error = self.eviction_error or ""
        elif self.stalled in (each.name for each in request.instances) and (request.token_ids or self.num_timeouts):
            self.num_timeouts += 1
            response.outcome = "untested"
            response.reason = "an audit's request timed out"
        elif request.token_ids:
            if number := self.signal:
                self.signal = None
                assert signal.getsignal(number) is not signal.SIG_DFL
                signal.raise_signal(number)
                await asyncio.sleep(0.01)
            num_loaded = int(not (self.recomputes_hits and tuple(request.token_ids[:16]) in self.stored))
            self.stored.add(tuple(request.token_ids[:16]))
            self.lengths.append(len(request.token_ids))
            response.outcome = "right"
            response.origins.add(instance=request.instances[-1].name, source="hand-off", num_loaded_tokens=num_loaded)
        else:
            sizes = {"block_tokens": 16, "chunk_tokens": 64, "max_tokens": 256, "vocab_size": 1000, "num_dp_ranks": 1}
            response.engine.CopyFrom(pb.EngineDescription(**sizes, partners=["d1", "d2"] * (request.instances[0].name == "p")))
        return response

    def verify(self, folder):
        """Return the exit status and the report's rows."""
        flags = (
            "--admin-key=an-admin-key-for-audits",
            "--skip=speed,memory,peer",
            f"--report={folder}/report.json",
        )
        return main(["verify", *flags]), json.loads((folder / "report.json").read_text())["results"]


@pytest.fixture
def router(monkeypatch):
    monkeypatch.setattr(RouterApi, "send", (router := FakeRouter()).send)
    monkeypatch.setattr(session_module, "_WAIT_SECONDS", 0)
    monkeypatch.setattr("kvferry.cli.verify.router_calls._RETRY_PAUSES", (0, 0))
    return router


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_interrupted_run_removes_its_blocks_and_writes_its_report(router, tmp_path, number):
    router.signal = number
    status, rows = router.verify(tmp_path)
    assert (status, router.stored, {row["detail"] for row in rows}) == (130, set(), {"the run was interrupted"})


def test_handoff_that_fails_only_after_a_prefix_hit_does_not_pass(router, tmp_path):
    router.recomputes_hits = True
    assert {row["outcome"] for row in router.verify(tmp_path)[1] if row["check"] == "hand-off"} == {"not tested"}


def test_verify_covers_a_partly_filled_block_even_if_it_samples_only_one_instance_pair(router, tmp_path, monkeypatch):
    monkeypatch.setattr(routes, "MAX_PAIRS", 1)
    assert router.verify(tmp_path)[0] == 0
    assert [length % 16 for length in router.lengths[:3]] == [1, 1, 9]


def test_verify_reports_the_store_tiers_that_no_instance_has(router, tmp_path):
    assert router.verify(tmp_path)[0] == 0
    notes = json.loads((tmp_path / "report.json").read_text())["notes"]
    assert {row["check"] for row in notes if row["detail"].startswith("none reads")} == {"disk", "object"}


def test_verify_refuses_a_directory_as_its_report_file_before_it_sends_any_prompt(router, tmp_path):
    assert main(["verify", "--admin-key=an-admin-key-for-audits", f"--report={tmp_path}"]) == 2
    assert not router.lengths


def test_verify_sends_no_more_prompts_to_an_instance_that_stopped_responding(router, tmp_path):
    router.stalled = "d1"
    status, rows = router.verify(tmp_path)
    assert (status, router.num_timeouts) == (1, 2)
    assert [row["outcome"] for row in rows[:3]] == ["not tested", "right", "not tested"]
    assert rows[2]["detail"] == "decode-0 has stopped responding"


def test_verify_removes_its_blocks_from_the_other_stores_if_one_is_unreachable(router, tmp_path):
    router.eviction_error = "d2: unreachable"
    status, rows = router.verify(tmp_path)
    assert (status, router.stored, rows[-1]["check"]) == (1, set(), "clean-up")


def test_failed_clean_up_does_not_put_the_routers_address_into_the_report(router, tmp_path):
    router.eviction_exception = PeerUnavailableError("cannot reach a router at http://router.corp:8000")
    status, rows = router.verify(tmp_path)
    assert (status, rows[-1]["check"], "corp" in str(rows)) == (1, "clean-up", False)


def test_verify_prints_its_prompt_count_while_a_check_is_running(router, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr("kvferry.cli.verify.command._PROGRESS_SECONDS", 0)
    assert router.verify(tmp_path)[0] == 0
    output = capsys.readouterr().out
    assert f" 1 of {len(router.lengths)} prompts so far; running hand-off" in output


def test_verify_restarts_a_check_with_new_prompts_if_its_router_stops(router, tmp_path, monkeypatch):
    prompts = []

    async def send(_, method, request):
        response = await router.send(method, request)
        if method == "AuditPrompt" and request.token_ids and not request.abort_after_seconds:
            prompts.append(tuple(request.token_ids))
            if len(prompts) == 2:
                raise PeerUnavailableError("cannot reach a router")
        return response

    monkeypatch.setattr(RouterApi, "send", send)
    assert (router.verify(tmp_path)[0], router.stored) == (0, set())
    assert len(set(prompts)) == len(prompts)
