"""Says what a read must find: a whole copy within reach is a hit, and a restart or a skewed clock costs no data.

Copies are known in two ways. The history says where they must be, as long as pools and drives have room for everything. The
content of drives and of the bucket says where they are.
"""

from __future__ import annotations

from collections import defaultdict

from tests.sim.store.fleet.contract import list_live
from tests.sim.store.fleet.plan import ROOMY_BLOCKS
from tests.sim.store.oracle import Media, find_tags


class Copies:
    """``num_blocks`` counts the distinct blocks of the run."""

    def __init__(self, hosts, bucket):
        self.num_blocks = 0
        self._hosts = hosts
        self._bucket = bucket
        self._in_memory = defaultdict(set)  # writes, by place
        self._on_disk = defaultdict(set)
        self._migrated = set()  # writes that are in the memory of some successor

    def add(self, write, client):
        if client.host.settings.pool_blocks >= ROOMY_BLOCKS:
            self._in_memory[client.place].add(write)

    def flush(self, host):
        """Record that a host has had the time to write its memory to working drives."""
        if host.settings.drive_blocks >= ROOMY_BLOCKS and not host.is_disk_suspect:
            for place in host.list_places():
                self._on_disk[place] |= self._in_memory[place]

    def list_in_memory(self, host):
        return set().union(*(self._in_memory[place] for place in host.list_places()))

    def migrate(self, writes):
        successors = [each for each in self._hosts if each.is_up]
        if not successors or any(each.settings.pool_blocks < ROOMY_BLOCKS for each in successors):
            return
        self._migrated = writes
        places = [place for host in successors for place in host.list_places()]
        if len(places) == 1:  # The drained copies have met this pool's own, so the newer ones must have won.
            self._in_memory[places[0]] |= {each for each in writes if not each.doubted_by}

    def lose_memory(self, host):
        self._migrated = set()
        _forget(self._in_memory, host)

    def lose_disk(self, host):
        _forget(self._on_disk, host)

    def find_local(self, item, client):
        """Return how many blocks of ``item`` the client's own pool has, and where."""
        return max(self._list_recorded(list_live(item), [client.place]), default=(0, ""))

    def find_in_fleet(self, item, client, media):
        """Return how many blocks of ``item`` a settled fleet has within the client's reach, and where."""
        places = [place for host in self._hosts for place in host.list_places()]
        trusted = [each for each in list_live(item) if client.host.name not in each.doubted_by]
        found = [self.find_local(item, client), *self._list_recorded(trusted, places)]
        for write in trusted:
            if write in self._migrated and self._has_room and not write.doubted_by:
                found.append((len(write.tags), "on the successor of a drained sidecar"))
            if item.tags and any(each.is_floor for each in item.writes):
                continue  # The content of an erased block does not differ from that of a later put.
            for name, medium in media.items():
                num_intact = medium.count_intact(write.tags)
                if item.tags or num_intact == len(write.tags):
                    found.append((num_intact, f"intact on the drives of {name}"))
            if item.tags and "objects" in client.host.settings.features:  # A value's objects cannot be found without its head.
                found.append((self._count_in_bucket(write.tags), "in the bucket"))
        return max(found, default=(0, ""))

    def read_media(self):
        """Return the content of the drives of each open pool."""
        media = {}
        for host in self._hosts:
            if host.settings.drive_blocks >= ROOMY_BLOCKS and self._has_room:
                for place in host.list_places():
                    media[place] = Media(host.list_drives(place))
        return media

    @property
    def _has_room(self):
        return 2 * self.num_blocks < ROOMY_BLOCKS

    def _list_recorded(self, writes, places):
        for write in writes if self._has_room else ():
            for place in places:
                if write in self._in_memory[place]:
                    yield len(write.tags), f"in the memory of {place}"
                if write in self._on_disk[place]:
                    yield len(write.tags), f"written to the drives of {place}"

    def _count_in_bucket(self, tags):
        stored = set()
        for name, data in self._bucket.objects.items():
            if name not in self._bucket.damaged:
                stored |= find_tags(data)
        return next((count for count, tag in enumerate(tags) if tag not in stored), len(tags))


def _forget(copies, host):
    for place, writes in copies.items():
        if place.host == host.name:
            writes.clear()
