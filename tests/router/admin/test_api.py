"""AdminService through the shipped gRPC stubs, HTTP and the CLI, over real sidecars with two ranks each."""

import asyncio
import base64
import json
import logging

import pytest

from kvferry.cli import blocks
from kvferry.common.options import parse
from kvferry.config import Common, DaemonConfig
from kvferry.errors import UnauthenticatedError
from kvferry.keys import namespace_label
from kvferry.proto import daemon_pb2, directory_pb2
from kvferry.proto.codec import rpc
from kvferry.proto.codec.admin import METHODS
from kvferry.proto.daemon_pb2_grpc import DaemonServiceStub
from kvferry.proto.directory_pb2_grpc import DirectoryServiceStub
from kvferry.router.admin.control.plane import ACTIONS
from kvferry.security.credentials import install
from tests.fakes.cluster import eventually
from tests.router.admin.api_rig import KEY, QUERY, TOKENS, admin_api
from tests.router.backends.reference.rig import create_pair
from tests.support.credentials import restoring_credentials
from tests.support.daemons import LAYOUT
from tests.workers.reference.rig import running


async def test_pin_and_evict_find_a_prefix_stored_with_and_without_speculative_decoding(tmp_path):
    async with admin_api(tmp_path) as admin:
        await admin.add_instance("a")
        await admin.store("a")
        await admin("PinPrefix", prefix=QUERY, hard=True)
        key = await admin.store("a", request="upgraded", has_drafter=True)
        assert (await admin("PinPrefix", prefix=QUERY, hard=True)).operation.key == key
        assert await admin.count_cached() == [5, 5]
        await admin("UnpinPrefix", prefix=QUERY)
        await admin("EvictPrefix", prefix=QUERY)
        assert await admin.count_cached() == [0, 0]


async def test_one_block_key_addresses_a_prefix_on_all_ranks(tmp_path, caplog):
    caplog.set_level(logging.INFO, "kvferry.audit")
    async with admin_api(tmp_path) as admin:
        for name in "ab":
            await admin.add_instance(name, quota=parse(DaemonConfig, ["--quota=acme=50%"], {}, prog="daemon").quota)
        capacity = sum(each.tiers[0].counts.total for each in (await admin("ListInstances")).instances)
        assert [each.quota_blocks for each in (await admin("ListTenants")).tenants] == [pytest.approx(capacity / 2, abs=1)]
        key = await admin.store("a")
        await admin.store("b", TOKENS[: LAYOUT.block_tokens], "short")
        by_key = {"key": key[:12].upper()}
        for query in (QUERY, by_key, {"request_id": "r"}):
            found = await admin("LocatePrefix", prefix=query)
            assert (found.key, [(each.instance, each.num_cached_blocks) for each in found.matches]) == (key, [("a", 3), ("b", 1)])
        assert (await admin("PinPrefix", prefix=by_key, hard=True)).operation.summary == "3 blocks pinned on a"
        [slots] = found.matches[0].tiers[0].ranges
        [cells] = (await admin("GetBlockMap", instance="a", start=slots.start, end=slots.end)).maps
        assert (cells.state, cells.tenants, cells.keys[-1]) == (b"\2\2\2", ["acme"], key)
        assert await admin.fail("EvictPrefix", prefix=QUERY) == "FAILED_PRECONDITION"
        await admin("UnpinPrefix", prefix=QUERY)
        moved = (await admin("MigratePrefix", prefix=by_key, destination="b", move=True)).operation
        assert (moved.num_blocks_copied, await admin.count_cached()) == (2, [0, 0, 3, 3])
        assert [(each.tenant, each.num_blocks) for each in (await admin("ListTenants")).tenants] == [("acme", 3)]
        await admin("EvictPrefix", prefix=by_key)
        assert await admin.count_cached() == [0, 0, 0, 0]
        log = (await admin("ListOperations")).operations
        assert [each.action for each in log if each.state == "succeeded"] == ["evict", "migrate", "unpin", "pin"]
        assert any("did=migrate outcome=succeeded" in line and "admin (" in line for line in caplog.messages)

        unlinked = {"key": await admin.store("a", TOKENS[::-1], "only-{rank}")}
        assert "every rank" in (await admin("EvictPrefix", prefix=unlinked)).operation.error
        assert await admin.count_cached() == [3, 3, 0, 0]


async def test_prefix_listings_are_paged_sorted_and_redacted_for_anonymous_callers(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(Common, "set_up_tool", lambda *_: None)
    async with admin_api(tmp_path) as admin:
        await admin.add_instance("a", disk_dir=tmp_path / "disk", disk_bytes=1 << 20)
        keys = [await admin.store("a", TOKENS + [n] * n * LAYOUT.block_tokens) for n in (3, 1, 2)]
        first = await admin("ListPrefixes", page_size=2, leaves_only=True)
        last = await admin("ListPrefixes", page_token=first.next_page_token, leaves_only=True)
        assert ([each.key for each in (*first.prefixes, *last.prefixes)], last.next_page_token) == (keys[::-1], "")
        assert [each.num_blocks for each in (await admin("ListPrefixes", order_by="size")).prefixes] == [6, 5, 4, 3]
        shared = (await admin("ListPrefixes", order_by="hits")).prefixes[0]
        assert (shared.num_hits, shared.num_branches, shared.size_bytes) == (2, 3, 2 * 3 * LAYOUT.block_bytes)
        assert not (await admin("ListPrefixes", tenant="")).prefixes

        async def is_on_disk():
            return [sum(each.state) for each in (await admin("GetBlockMap", tier="disk", max_cells=8192)).maps] == [9]

        await eventually(is_on_disk, "the blocks are written through", 60)
        assert [each.tier for each in (await admin("LocatePrefix", prefix=QUERY)).matches[0].tiers] == ["host", "disk"]
        control = (await admin("ListInstances")).instances[0].pools[0].control
        async with rpc.connect(control) as channel:
            listed = await DaemonServiceStub(channel).ListPrompts(
                daemon_pb2.ListPromptsRequest(), metadata=[("kvferry-route-bin", b"store0")]
            )
        assert len(listed.prompts) == 3
        for fields in ({"key": keys[0][:12]}, {"keys": [base64.b64decode(keys[0][:12])]}, {"keys": [keys[0].encode()]}):
            [replica] = (await DirectoryServiceStub(admin.channel).Locate(directory_pb2.LocateRequest(**fields))).replicas
            assert (replica.address.node, replica.blocks) == ("a.store0", 6)
        with restoring_credentials():
            install(None)  # A certificate would do instead of the key.
            with pytest.raises(UnauthenticatedError):
                await asyncio.to_thread(blocks.run, ["pin", keys[0], f"--router={admin.router.url}"])
        for flags in ([f"--admin-key={KEY}"], [f"--daemon={control}"]):
            assert await asyncio.to_thread(blocks.run, ["pin", keys[0], "--json", f"--router={admin.router.url}", *flags]) == 0
            assert json.loads(capsys.readouterr().out) == [{"node": "a", "error": None, "blocks": 6}]
        assert len((await admin("ListOperations")).operations) == 1, "only the call with a key went through the router"

        for_admins = {*ACTIONS, "ProbeLinks", "AuditPrompt", "LiftSuspensions", "UpdateWeights", "WithdrawInstance"}
        bodies = dict.fromkeys(METHODS.keys() - {*for_admins, "WatchEvents", "GetOperation"}, "{}")
        bodies |= {"ExplainRequest": '{"requestId": "r"}', "LocatePrefix": '{"prefix": {"requestId": "r"}}'}
        bodies["GetBlockMap"] = '{"instance": "a", "end": 64}'
        public = ""
        for name, body in bodies.items():
            public += (await admin.router.http.post(f"/admin/api/{name}", json=json.loads(body))).raise_for_status().text
        assert namespace_label("acme") in public
        assert not [secret for secret in ("acme", "admin (", *keys) if secret in public]
        assert await asyncio.to_thread(blocks.run, ["drain", "a", f"--router={admin.router.url}", f"--admin-key={KEY}"]) == 0
        assert "a has drained" in capsys.readouterr().out


async def test_admin_api_enforces_roles_and_returns_the_right_status_codes(tmp_path):
    (keys := tmp_path / "keys.toml").write_text(
        "".join(f'[[keys]]\nname="{r}"\nkey="{r}"\nrole="{r}"\n' for r in ("user", "viewer"))
    )
    async with admin_api(tmp_path, api_keys_file=keys) as admin:

        async def post(method, body, auth=KEY, **headers):
            headers = {"authorization": f"Bearer {auth}", "content-type": "application/json", **headers}
            return (await admin.router.http.post(f"/admin/api/{method}", content=body, headers=headers)).status_code

        searches = [("LocatePrefix", {"prefix": QUERY}), ("ListPrefixes", {"key": "0" * 8}), ("ListPrefixes", {"tenant": ""})]
        for method, fields in (*searches, *((name, {}) for name in ACTIONS)):
            for auth, expected in (("wrong", ("UNAUTHENTICATED", 401)), ("viewer", ("PERMISSION_DENIED", 403))):
                assert (await admin.fail(method, auth=auth, **fields), await post(method, json.dumps(fields), auth)) == expected
        assert await admin.fail("ListInstances", auth="user") == "PERMISSION_DENIED"
        assert (await admin("WatchEvents", auth="wrong").code()).name == "UNAUTHENTICATED"
        assert not (await admin("ListOperations", auth="viewer")).operations
        assert await post("GetCluster", "{}", **{"sec-fetch-site": "same-site"}) == 403
        assert await post("GetCluster", "{}", **{"content-type": "text/plain"}) == 400
        for body in (
            "[]",
            "{",
            '{"x": 1}',
            '{"pageSize": -1}',
            '{"pageToken": "x"}',
            '{"key": "zz"}',
            '{"orderBy": 1}',
            " " * (5 << 20),
        ):
            assert await post("ListPrefixes", body) == 400, body[:20]
        assert await post("WatchEvents", "{}") == 404
        for method, fields, code in (
            ("LocatePrefix", {}, "INVALID_ARGUMENT"),
            ("DrainInstance", {"timeout_seconds": float("nan")}, "INVALID_ARGUMENT"),
            ("DrainInstance", {}, "NOT_FOUND"),
            ("ListHolds", {"instance": "x"}, "NOT_FOUND"),
            ("PinPrefix", {"prefix": {"key": "0" * 8}}, "NOT_FOUND"),
            ("GetOperation", {"id": "x"}, "NOT_FOUND"),
        ):
            assert await admin.fail(method, **fields) == code


async def test_admin_api_explains_a_finished_request_and_reports_a_dead_instance(tmp_path):
    prefill, decode = create_pair()
    async with running(tmp_path, prefill, decode) as directory, admin_api(tmp_path, listed_in=directory) as admin:
        await admin.router.ready()
        assert await admin.fail("DrainInstance", auth="", instance="d") == "UNAUTHENTICATED"
        response = (await admin.router.complete(max_tokens=3, cache_salt="acme")).json()
        record = (await admin("ExplainRequest", request_id=response["id"])).request
        assert (record.tenant, record.prefill, record.decode, record.num_output_tokens) == ("acme", "p", "d", 3)
        assert list(dict.fromkeys(each.name for each in record.stages)) == [
            "parse",
            "lookup",
            "queue",
            "prefill",
            "transfer",
            "decode",
        ]
        assert all(0 <= each.start_seconds <= each.end_seconds <= record.duration_seconds for each in record.stages)
        assert record.routing.reason == "p was the only prefill candidate. d was the only decode candidate."
        assert [(each.prefill, each.decode, each.state) for each in (await admin("GetCluster")).links] == [("p", "d", "ready")]
        await decode.stop_worker()
        await decode.stop_sidecar()
        events = admin("WatchEvents", after=0)
        while not (await events.read()).event.message.startswith("d is gone"):
            pass
        events.cancel()
        assert ("error", "d") in [(each.severity, each.instance) for each in (await admin("GetCluster")).warnings]


async def test_locating_a_prefix_also_reports_its_blocks_in_the_object_store(tmp_path):
    (tmp_path / "bucket").mkdir()
    async with admin_api(tmp_path) as admin:
        await admin.add_instance("a", object_url=f"file://{tmp_path}/bucket")
        tokens = list(range(40 * LAYOUT.block_tokens))
        await admin.store("a", tokens[: 17 * LAYOUT.block_tokens])

        async def has_two_runs():
            [match] = (await admin("LocatePrefix", prefix={**QUERY, "token_ids": tokens})).matches
            return {each.tier: each.num_blocks for each in match.tiers} == {"host": 17, "object": 16}

        await eventually(has_two_runs, "the complete runs are uploaded", 60)
