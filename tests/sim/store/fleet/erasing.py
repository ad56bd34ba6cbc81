"""An operator's erase, and the check that the bytes below a floor leave memory, the drives and the bucket."""

from __future__ import annotations

import asyncio

from kvferry.errors import KvferryError
from kvferry.kvstore.disk.records import tenant_of
from kvferry.proto.codec import api, rpc
from tests.sim.store.drives import list_formats, read_written
from tests.sim.store.oracle import find_tags

_CALL_SECONDS = 20.0
_SCRUB_PAUSES = (1, 2, 4, 8, 22, 0)  # in seconds. The manual allows 10 s, and 30 s more for a sweep that a fault has stopped.


async def erase(world, client, item):
    """Erase the tenant of ``item``, its weights or everything, through the client's sidecar."""
    from kvferry.kvstore.order.floors import Scope  # The generator also runs on releases that lack these.
    from kvferry.kvstore.order.messages import Erase

    by_tenant = world.random.random() < 0.6
    by_weights = world.random.random() < 0.4
    weights = client.client._store.spec.fingerprint.digest()
    scope = Scope(tenant=tenant_of(item.tenant) if by_tenant else None, weights=weights if by_weights else "")
    covered = [each for each in world.items if each.tenant == item.tenant or not by_tenant]
    covered = [each for each in covered if each.model == item.model or not by_weights]
    contacts = world.list_contacts(client.host)
    write = world.contract.begin("erase", client.host.name, covered, contacts)
    world.log(f"erase {', '.join(map(str, covered))}")
    async with rpc.connect(f"{client.host.name}:control") as channel:
        try:
            erasure = await rpc.call(channel, api.ERASE, Erase(scope), _CALL_SECONDS, "sidecar")
        except KvferryError as error:
            world.log(f"erase: {error!r}")
            world.calls.failed.append((client, world.calls.erase, item))
            if world.is_calm:
                world.violate(f"needless error: erase: {error}")
            return
    world.log(f"erase: {erasure}")
    if world.is_calm or not any(each.problem for each in erasure.tiers):
        world.contract.acknowledge(write, contacts)
    else:
        world.contract.acknowledge_partly(write, contacts)
        world.calls.failed.append((client, world.calls.erase, item))


async def check_scrubbed(world):
    """Wait until no erased byte is left in a calm fleet."""
    for seconds in _SCRUB_PAUSES:
        if not (left := next(_find_erased(world), "")):
            return
        await asyncio.sleep(seconds)
    world.violate(f"erased bytes: {left}")


def _find_erased(world):
    for host in world.hosts:
        erased = set().union(*(world.contract.find_erased_tags(item, host.name) for item in world.items))
        if not erased:
            continue
        contents = dict(world.machine.bucket.objects) if "objects" in host.settings.features else {}
        for number, (process, arena) in enumerate(world.machine.pool_arenas):
            if process is host.process:
                contents[f"the arena {number} of {host.name}"] = arena.array
        for drive in host.drives:
            for folder in list_formats(drive):
                contents[f"a drive of {host.name} ({folder.name})"] = read_written(folder / "blocks")
        for name, data in contents.items():
            if name not in world.machine.bucket.damaged and (tags := erased & find_tags(data)):
                yield f"{name} still has the blocks {sorted(tags)}"
