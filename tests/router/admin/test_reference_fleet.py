"""The admin API and the operator's commands on the reference engine, whose only prefix cache is its store."""

import asyncio
import json
import time

from kvferry.cli import main
from kvferry.types import Role
from tests.fakes.cluster import eventually
from tests.fakes.verify import ADMIN_KEY, call
from tests.router.backends.reference.rig import create_pair, routing
from tests.workers.reference.rig import Node, ScriptedModel

PROMPT = list(range(1, 50))
NUM_STORED_TOKENS = 48
TENANT = "team/a"  # vLLM would get a hash of this name.


class SlowModel(ScriptedModel):
    def forward(self, *args):
        time.sleep(0.005)  # uvloop's clock counts whole milliseconds.
        return super().forward(*args)


async def test_dashboard_shows_the_hits_and_the_causes_of_misses(tmp_path, capsys):
    nodes = Node("p", Role.PREFILL, SlowModel(context=512)), Node("d", Role.DECODE)
    async with routing(tmp_path, *nodes, admin_key=ADMIN_KEY) as cluster:
        for _ in range(2):
            assert (await cluster.complete(prompt=PROMPT, max_tokens=2)).is_success

        async def has_counted_both():
            savings = await asyncio.to_thread(call, cluster.url, "GetSavings")
            return int(savings["numPromptTokens"]) == 2 * len(PROMPT)

        await eventually(has_counted_both, "a health check has read the counters")
        savings = await asyncio.to_thread(call, cluster.url, "GetSavings")
        await asyncio.to_thread(main, ["status", f"--router={cluster.url}", f"--admin-key={ADMIN_KEY}"])
        listing = await asyncio.to_thread(call, cluster.url, "ListInstances")
        state = (await cluster.http.get("/admin/state.json", headers={"authorization": f"Bearer {ADMIN_KEY}"})).json()

    def count(shares):
        return {each["name"]: int(each["numTokens"]) for each in savings[shares] if int(each["numTokens"])}

    assert count("saved") == {"memory": NUM_STORED_TOKENS}
    assert all(each["seconds"] > 0 for each in savings["saved"] if each["name"] == "memory")
    assert count("requestMisses")["new_content"] >= NUM_STORED_TOKENS
    assert count("storeMisses") == {"never_stored": NUM_STORED_TOKENS}
    assert not savings["notes"]
    printed = capsys.readouterr().out
    assert ["memory", str(NUM_STORED_TOKENS), "49%"] in [line.split()[:3] for line in printed.splitlines()]
    tiers = {each["name"]: [tier["tier"] for tier in each["tiers"]] for each in listing["instances"]}
    assert tiers == {"p": ["host"], "d": ["host"]}
    states = {each["node"]: each["state"] for each in state["nodes"]}
    assert states.items() >= dict.fromkeys(("p", "p.store0", "d", "d.store0"), "ready").items()


async def test_commands_show_find_explain_and_drain(tmp_path, capsys):
    async with routing(tmp_path, *create_pair(), admin_key=ADMIN_KEY) as cluster:

        async def run(*arguments):
            status = await asyncio.to_thread(main, [*arguments, f"--router={cluster.url}", f"--admin-key={ADMIN_KEY}", "--json"])
            printed = capsys.readouterr()
            assert status == 0, printed
            return json.loads(printed.out)

        text = "the quick brown fox " * 2
        response = (await cluster.complete(prompt=text, max_tokens=2, kv_namespace=TENANT)).json()
        assert (await run("status"))["status"] == "healthy"

        found = await asyncio.to_thread(call, cluster.url, "LocatePrefix", prefix={"text": text, "tenant": TENANT})
        assert {each["instance"]: each["numCachedBlocks"] for each in found["matches"]} == {"p": 2, "d": 2}

        [lookup] = await run("blocks", "explain", response["id"])
        assert (lookup["node"], lookup["namespace"]) == ("p", TENANT)
        assert [part["outcome"] for part in lookup["parts"]] == ["never_stored"]

        await run("drain", "d")
        records = cluster.router.cluster.registry.records
        await eventually(lambda: [each.instance.label for each in records.values()] == ["p"], "the instance has left")
