"""The calls of the fleet's clients, each recorded in the contract or checked against it."""

from __future__ import annotations

from functools import partial

import numpy as np

from kvferry.errors import KvferryError
from tests.sim.store.calls import FAULT_ERRORS, as_cache
from tests.sim.store.fleet.contract import list_live
from tests.sim.store.fleet.erasing import erase
from tests.sim.store.oracle import VALUE_HEADER_BYTES, fill_blocks
from tests.sim.store.plan import BLOCK_BYTES

_FAILED = object()
_VALUE_BLOCKS = (1, 1, 2, 3, 8, 8, 9)  # An object in the bucket has eight blocks.


class Calls:
    """``failed`` lists the writes that raised an error, as (client, call, item), so that they can be repeated."""

    def __init__(self, world):
        self.failed = []
        self.erase = partial(erase, world)
        self._world = world
        self._contract = world.contract
        self._copies = world.copies

    def make_tags(self, num_blocks):
        first = self._copies.num_blocks + 1
        self._copies.num_blocks += num_blocks
        return list(range(first, first + num_blocks))

    async def put(self, client, item, num_blocks=None):
        """Put a new version of a value, or a chain or its first half."""
        random = self._world.random
        reachable = set()
        if item.tags:
            is_stored = True
            write = self._contract.begin("add", client.host.name, [item])
            write.tags = item.tags[: num_blocks or len(item.tags) // random.choice((1, 1, 2))]
            call = client.client.put_blocks([str(tag) for tag in write.tags], as_cache(fill_blocks(write.tags)))
        else:
            dead = self._contract.find_dead(item, client.place)
            is_stored = client.put_kind == "put" or all(each in dead for each in item.writes if each.tags)
            if client.put_kind == "put" and self._copies.find_local(item, client)[0] and not self._may_have_bad_drives:
                reachable = self._world.list_reachable_places(client.host)
            write = self._contract.begin(client.put_kind, client.host.name, [item])
            write.tags = self.make_tags(num_blocks or random.choice(_VALUE_BLOCKS))
            write.data = fill_blocks(write.tags).tobytes()[VALUE_HEADER_BYTES : -random.randrange(1, BLOCK_BYTES // 2)]
            call = client.put(item.name, write.data)
        writes = [write, *self._begin_in_other_formats(write, item)]
        for each in writes if any(drive.fault for drive in client.host.drives) else ():
            each.has_failed_drive = True
        write.is_doubtful = not self._contract.has_all_erases(item, client.host.name)
        if await self._call(f"put {item} as {write.tags[0]}..{write.tags[-1]}", call) is _FAILED:
            self.failed.append((client, self.put, item))
            return
        for each in writes:
            self._contract.acknowledge(each)
        if item.writes[-1] is write:  # A later change may have removed the value that this was to replace.
            self._note_awaited(write, client, reachable)
        if is_stored:
            self._copies.add(write, client)

    async def delete(self, client, item):
        reachable = self._world.list_reachable_places(client.host)
        write = self._contract.begin("delete", client.host.name, [item, *self._list_other_formats(item)])
        if await self._call(f"delete {item}", client.delete(item.name)) is _FAILED:
            self.failed.append((client, self.delete, item))
        else:
            self._contract.acknowledge(write)
            self._note_awaited(write, client, reachable)

    async def remove_all(self, client, item):
        """Remove the values of the tenant of ``item``, whatever block size they were stored with."""
        world = self._world
        contacts = world.list_contacts(client.host)
        covered = [each for each in world.items if each.tenant == item.tenant]
        write = self._contract.begin("remove_all", client.host.name, covered, contacts)
        if await self._call("remove_all", client.remove_all()) is not _FAILED:
            self._contract.acknowledge(write, contacts)
            return
        self.failed.append((client, self.remove_all, item))
        if not client.host.is_disturbed:
            self._contract.acknowledge_partly(write, contacts if world.is_directory_whole else ())

    async def get(self, client, item, media=None):
        """Read an item. ``media`` is the content of the drives if the fleet has settled, so that any copy must be found."""
        world = self._world
        dead = self._contract.find_dead(item, client.place)
        live = list_live(item)
        num_local, where = self._copies.find_local(item, client)
        num_expected = num_local
        if media is not None:
            num_expected, where = self._copies.find_in_fleet(item, client, media)
        version = None
        if item.tags:
            num_hits = await self._get_chain(client, item, dead)
        else:
            num_hits, version = await self._get_value(client, item, dead)
        world.log(f"{item} has {num_hits} blocks, and must have {num_expected} {where}")
        if num_hits is None or not num_expected or not world.is_calm or live != list_live(item):
            return
        if version is None and num_hits < num_expected:
            world.violate(f"needless miss: {item} has {num_expected} blocks {where}, but {num_hits} hit on {client.place}")
        elif version is not None and version not in live and (num_local or not live[0].may_be_unknown_to(client.host.name)):
            world.violate(f"stale value: {client.place} returns {item} from {version} in spite of {live[0]}, which is {where}")

    @property
    def _may_have_bad_drives(self):
        return not self._world.is_calm and "fail_drive" in self._world.plan.events

    def _note_awaited(self, write, client, reachable):
        """Record that a call has returned, which had to wait for the pools ``reachable`` unless a fault has struck since."""
        if reachable == self._world.list_reachable_places(client.host):
            write.awaited = reachable
            write.is_unsaved = self._may_have_bad_drives

    def _list_other_formats(self, item):
        """Return the same key under other values of ``value_block_bytes``. The values of two models are unrelated."""
        others = [each for each in self._world.items if each is not item and not self._world.plan.has_chains]
        return [each for each in others if (each.tenant, each.name) == (item.tenant, item.name)]

    def _begin_in_other_formats(self, write, item):
        return [self._contract.begin(write.kind, write.host, [each]) for each in self._list_other_formats(item)]

    async def _get_chain(self, client, item, dead):
        out = np.zeros((len(item.tags), BLOCK_BYTES), np.uint8)
        num_hits = await self._call(f"get {item}", client.client.get_blocks([str(tag) for tag in item.tags], as_cache(out)))
        if num_hits is _FAILED:
            return None
        sources = [each for each in item.writes if len(each.tags) >= num_hits]
        if not np.array_equal(out[:num_hits], fill_blocks(item.tags)[:num_hits]):
            self._world.violate(f"wrong bytes: {client.place} returns other blocks for {item}")
        elif num_hits and all(each in dead for each in sources):
            self._world.violate(f"stale blocks: {client.place} returns {item} in spite of {dead[sources[-1]]}")
        return num_hits

    async def _get_value(self, client, item, dead):
        """Return the number of blocks that hit, or None after an error, and the write that stored them."""
        found = await self._call(f"get {item}", client.get(item.name))
        if found is _FAILED:
            return None, None
        if found == [None]:
            return 0, None
        write = next((each for each in item.writes if [each.data] == found), None)
        if write is None:
            self._world.violate(f"wrong bytes: {item} was never put with the content that {client.place} returns")
            return None, None
        if write in dead:
            self._world.violate(f"stale value: {client.place} returns {item} from {write} in spite of {dead[write]}")
        self._contract.observe(write, client.host.name)
        self._copies.add(write, client)
        return len(write.tags), write

    async def _call(self, what, call):
        world = self._world
        world.log(what)
        try:
            result = await call
        except KvferryError as error:
            world.log(f"{what}: {error!r}")
            if world.is_calm or not isinstance(error, FAULT_ERRORS):
                world.violate(f"needless error: {what}: {type(error).__name__}: {error}")
            return _FAILED
        world.log(f"{what}: done")
        return result
