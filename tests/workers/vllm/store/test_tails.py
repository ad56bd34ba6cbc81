"""A hybrid model's tail stays with its prefix in every tier, with the connector's store code and real sidecars."""

import pytest

from kvferry.control import Empty, ListPrompts, PinPrompt
from kvferry.keys import block_keys
from kvferry.proto.codec import api
from kvferry.types import Pin
from kvferry.workers.vllm.groups import Group, Groups
from tests.kvstore.daemon.cluster import call, cluster_in
from tests.support.daemons import FINGERPRINT, eventually
from tests.workers.vllm.store.store_rig import SIZE, STORE_BYTES, Engine

WINDOW = Groups.of([Group(SIZE), Group(SIZE, window=2 * SIZE)])
PROMPT = range(5 * SIZE + 1)
TABLES = [range(1, 7), range(7, 13)]
LAST = block_keys("", FINGERPRINT, SIZE, PROMPT)[-1]


class Node:
    """A sidecar with a disk tier, and its engine."""

    @classmethod
    async def start(cls, cluster, name):
        node = cls()
        sidecar = await cluster.sidecar(
            name, store_bytes=STORE_BYTES, disk_dir=cluster.folder / f"{name}-disk", disk_bytes=4 << 20
        )
        node.target = f"{sidecar.control}#store0"
        node.engine = await cluster.stack.enter_async_context(Engine(cluster.folder / name, groups=WINDOW))
        return node

    async def wait_for_disk(self, num_blocks):
        async def has_blocks():
            disk = (await call(self.target, api.GET_STATUS, Empty())).disk
            return disk and disk.blocks == num_blocks

        await eventually(has_blocks, f"{num_blocks} blocks are on disk")

    async def list_prompts(self):
        listed = await call(self.target, api.LIST_PROMPTS, ListPrompts("", 0, disk=True))
        return [(each.key, each.blocks, each.pin) for each in listed.prompts]

    async def pin(self, pin):
        return await call(self.target, api.PIN_PROMPT, PinPrompt(LAST.hex(), pin))


@pytest.mark.parametrize("source", ["disk", "peer"])
async def test_restored_sliding_window_blocks_are_listed_pinned_and_evicted_with_their_prefix(tmp_path, source):
    num_written = 5 + (3 if source == "disk" else 2)  # A hit reads only the last two of the tail's three blocks.
    async with cluster_in(tmp_path) as cluster:
        node = await Node.start(cluster, "a")
        await node.engine.compute(PROMPT, TABLES)
        await node.wait_for_disk(5 + 3)
        if source == "peer":
            node = await Node.start(cluster, "b")

            async def hits():
                return await node.engine.load(PROMPT, TABLES) == 5 * SIZE

            await eventually(hits, "a hit", 60)
            await node.wait_for_disk(num_written)
            assert await node.list_prompts() == [(LAST, 5, None)]
            assert (await node.pin(Pin.HARD), await node.pin(None)) == (7, 7)

    async with cluster_in(tmp_path) as cluster:
        node = await Node.start(cluster, "a" if source == "disk" else "b")
        await node.wait_for_disk(num_written)
        assert await node.list_prompts() == [(LAST, 5, None)]
        if source == "disk":
            assert await node.engine.load(PROMPT, TABLES) == 5 * SIZE
            assert await node.pin(Pin.HARD) == 7
            assert await node.list_prompts() == [(LAST, 5, Pin.HARD)]
            assert await node.pin(None) == 7
        assert await call(node.target, api.EVICT_PROMPT, LAST.hex()) == num_written
        await node.wait_for_disk(0)


async def test_evicting_one_branch_of_a_conversation_keeps_the_sliding_window_blocks_of_another(tmp_path):
    turns = [[*PROMPT[: 5 * SIZE], *[token] * (SIZE + 1)] for token in (1, 2)]
    async with cluster_in(tmp_path) as cluster:
        node = await Node.start(cluster, "a")
        await node.engine.compute(PROMPT, TABLES)
        for turn in turns:  # Each adds a block to the prefix, and one to the tail.
            await node.engine.compute(turn, [range(1, 8), range(8, 15)])
        await node.wait_for_disk(5 + 3 + 2 + 2)
        assert await call(node.target, api.EVICT_PROMPT, block_keys("", FINGERPRINT, SIZE, turns[0])[-1].hex()) == 2
        await node.wait_for_disk(5 + 3 + 2)
        assert await node.engine.load(turns[1], [range(1, 8), range(8, 15)]) == 6 * SIZE
