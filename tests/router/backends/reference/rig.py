"""A real router over real reference workers and their sidecars, all in the test's process."""

import contextlib

from kvferry.types import Role
from tests.fakes.cluster import serving
from tests.workers.reference.rig import Node, running, wait_for

TEXT = "Größe 你好 🙂 the quick fox stops END of it"


def create_pair(**options):
    return Node("p", Role.PREFILL, **options), Node("d", Role.DECODE, **options)


@contextlib.asynccontextmanager
async def routing(folder, *nodes, **router_options):
    """Yield the cluster once all nodes are ready."""
    async with (
        running(folder, *nodes) as directory,
        serving([], wait_ready=False, listed_in=directory, **router_options) as cluster,
    ):
        await wait_for_states(cluster, {node.name: "ready" for node in nodes})
        yield cluster


async def wait_for_states(cluster, expected):
    async def has_states():
        states = {each["node"]: each["state"] for each in (await cluster.http.get("/ready")).json()["instances"]}
        return expected.items() <= states.items()

    await wait_for(has_states, f"the instances are {expected}")


async def wait_until_idle(*nodes):
    await wait_for(lambda: all(node.is_idle for node in nodes), "the engines have freed all blocks")


async def tokenize(cluster, text):
    return (await cluster.http.post("/tokenize", json={"model": "tiny", "prompt": text})).raise_for_status().json()["tokens"]


def join_text(events):
    choices = [choice for event in events for choice in event.get("choices", ())]
    return "".join(each["text"] if "text" in each else (each.get("delta") or each["message"])["content"] for each in choices)
