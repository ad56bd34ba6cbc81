"""One call brings a whole prefix from peers, even if no single pull can."""

import random
from itertools import pairwise

import numpy as np

from kvferry.kvstore.directory import EmbeddedDirectory
from tests.kvstore.daemon.replication.peers import patient  # noqa: F401 (an autouse fixture)
from tests.workers.client.store.values import BLOCK, SMALL, count_on_disk, make
from tests.workers.conftest import SPEC, random_kv, wait_until

STORE_BLOCKS = 64


def wait_until_listed(sidecar, reader):
    """A sidecar reports its keys in order, so the reader can find all of them once it finds a later one."""
    key = [f"last-{random.random()}"]
    sidecar.put_blocks(key, random_kv(1, 4))
    wait_until(lambda: reader.lookup_blocks(key))


def test_blocks_that_were_put_in_parts_on_several_sidecars_are_read_as_one_prefix(join, connect):
    """An engine puts only a turn's new blocks, on whichever host has served the turn."""
    clients = [connect(SPEC, join(name, store_bytes="8MiB")) for name in "abc"]
    reader = clients[0]
    draw = random.Random(0)
    for number in range(20):
        keys = [f"{number}-{block}" for block in range(60)]
        kv = random_kv(len(keys), 4, seed=number)
        cuts = sorted(draw.sample(range(1, 50), draw.randint(1, 4)))
        for start, end in pairwise((0, *cuts, len(keys))):
            draw.choice(clients).put_blocks(keys[start:end], kv[:, :, start:end])
        for writer in clients[1:]:
            wait_until_listed(writer, reader)
        num_wanted = draw.choice((55, 60))
        out = np.zeros_like(kv[:, :, :num_wanted])
        assert reader.get_blocks(keys[:num_wanted], out) == num_wanted, (number, cuts)
        assert np.array_equal(out, kv[:, :, :num_wanted])


def test_value_on_a_peers_disk_is_read_although_it_takes_most_of_that_peers_memory(join, connect):
    holder = join("a", store_bytes=STORE_BLOCKS * BLOCK)
    value = make(55 * BLOCK)
    with connect(None, holder, **SMALL) as writer:
        writer.put_value("large", value)
        writer.put_value("last", b"small")
        wait_until(lambda: count_on_disk(holder) == 57)
    holder.stop()
    holder.start()
    connect(None, holder, **SMALL).lookup_value("attach")
    reader = connect(None, join("b"), **SMALL)
    wait_until(lambda: reader.get_value("last"))
    assert reader.get_value("large") == value


def test_prompt_with_new_tokens_takes_one_directory_lookup(join, connect, monkeypatch):
    writer = connect(SPEC, join("a"))
    reader = connect(SPEC, join("b"))
    keys = [str(block) for block in range(30)]
    writer.put_blocks(keys[:20], random_kv(20, 4))
    wait_until_listed(writer, reader)
    lookups = []
    locate = EmbeddedDirectory.locate

    def record(directory, wanted):
        lookups.append(wanted)
        return locate(directory, wanted)

    monkeypatch.setattr(EmbeddedDirectory, "locate", record)
    assert reader.lookup_blocks(keys) == 20
    assert len(lookups) == 1
