"""Replays a trace on a fleet, and compares the hits through a sparse directory with those through one that has every key.

Usage: ``python -m tests.kvstore.directory.replay TRACE BLOCKS_PER_ID POOL_BLOCKS [NUM_REQUESTS]``, with a trace in Mooncake's
format. Requests go to random hosts, so that most hits need a peer.
"""

import asyncio
import json
import lzma
import sys
from collections import Counter
from functools import cache
from pathlib import Path
from random import Random

from kvferry.clock import ManualClock
from kvferry.kvstore.daemon.replication.holders import locate_more
from kvferry.kvstore.daemon.replication.peer_reader import _MAX_PEERS
from kvferry.kvstore.directory import EmbeddedDirectory
from kvferry.router.scheduling.index import Index, _choose_lengths
from tests.kvstore.directory.holders import Holder, draw_keys

_NUM_HOSTS = 8


async def replay(prompts, pool_blocks):
    """Return the blocks that were requested, that hit in each way, and that are stored, and the directory's entries."""
    directory = EmbeddedDirectory(ManualClock())
    index = Index(directory, ManualClock())
    hosts = [await Holder(f"h{number}", directory, pool_blocks).join() for number in range(_NUM_HOSTS)]
    for host in hosts:
        host.reporter._followed = host.pool  # It reports although it is large, and the directory is in its process.
    random = Random(0)
    totals = Counter()
    for keys in prompts:
        host = random.choice(hosts)
        held = {each.address: each.pool.count_prefix(keys) for each in hosts}
        num_local = held[host.address]
        found = await locate_more(directory, keys, num_local, _MAX_PEERS + 1)
        asked = [each.address for each in found if each.address != host.address][:_MAX_PEERS]
        totals["requested"] += len(keys)
        totals["local hits"] += num_local
        totals["hits, every key"] += max(held.values())
        totals["hits, sparse"] += max(held[each] for each in (host.address, *asked))
        totals["router sees, every key"] += max(length for length in _choose_lengths(len(keys)) if length <= max(held.values()))
        if shares := await index.shares(keys):
            best = max(shares, key=shares.get)
            totals["router sees, sparse"] += round(shares[best] * len(keys))
            totals["its best host has, sparse"] += held[best]
        host.store(keys[:pool_blocks])
        await host.run()
    totals["stored"] = sum(len(host.pool.stored()) for host in hosts)
    totals["entries"] = len(directory._placements)
    return totals


def main(path, blocks_per_id, pool_blocks, num_requests=sys.maxsize):
    data = Path(path).read_bytes()
    lines = (lzma.decompress(data) if path.endswith(".xz") else data).splitlines()[: int(num_requests)]
    expand = cache(lambda hash_id: draw_keys(hash_id, int(blocks_per_id)))
    prompts = ([key for hash_id in json.loads(line)["hash_ids"] for key in expand(hash_id)] for line in lines)
    totals = asyncio.run(replay(filter(None, prompts), int(pool_blocks)))
    for name, count in totals.items():
        print(f"{name:28} {count:12,} {count / totals['stored' if name in ('stored', 'entries') else 'requested']:8.2%}")


if __name__ == "__main__":
    main(*sys.argv[1:])
