"""Routers' copies of the shared state converge through real Redis, whatever restarts or is lost."""

import random
import shutil
from types import SimpleNamespace

import pytest
import redis.asyncio

from kvferry.common.metrics import Metrics
from kvferry.errors import PeerUnavailableError
from kvferry.kvstore.redis_directory import RedisDirectory
from kvferry.proto import admin_pb2 as pb
from kvferry.proto.codec.channels import Channels
from kvferry.router.admin.control.fleet import Member
from kvferry.router.admin.events import EventLog
from kvferry.router.admin.savings import Savings
from kvferry.router.cluster import Cluster
from kvferry.router.fleet.engine_cache import EngineCache, PromptTotals
from kvferry.router.links.incidents import Culprit, Incidents
from kvferry.router.links.matrix import LinkMatrix
from kvferry.router.links.polish import End, Scope
from kvferry.router.links.sharing import IncidentSharing
from kvferry.router.misses.causes import Cause, Miss
from kvferry.router.shared.state import SharedState
from kvferry.router.shared.stores import open_store
from tests.fakes.cluster import eventually
from tests.support.redis_server import RedisServer

pytestmark = pytest.mark.skipif(
    not shutil.which("redis-server"), reason="redis-server is not installed (apt-get install redis-server)"
)


@pytest.fixture
async def world(tmp_path, monkeypatch):
    monkeypatch.setattr("kvferry.kvstore.directory.redis_link._CALL_SECONDS", 60.0)
    server = RedisServer(tmp_path)
    directory = RedisDirectory(server.url)
    try:
        await eventually(server.socket.exists, "Redis listens")
        async with redis.asyncio.from_url(server.url) as client:
            yield SimpleNamespace(directory=directory, client=client, time=1000.0)
    finally:
        await directory.close()
        server.kill()


class Replica:
    """A router's shared state. Its clock has its own origin, and ``fault`` names the half of an exchange that gets lost."""

    def __init__(self, world, origin=0.0):
        self.world = world
        self.origin = origin
        self.fault = None
        self.shared = SharedState(self, self)
        self.values = self.shared.add_topic("values", int, 1e6, 100)
        self.events = EventLog(self.shared)
        self.savings = Savings(Metrics(), self.shared)
        self.cache = EngineCache()
        self.incidents = Incidents(LinkMatrix())
        self.sharing = IncidentSharing(self.shared, self.incidents)

    def now(self):
        return self.world.time + self.origin

    async def exchange(self, changes, after):
        if self.fault != "request":
            page = await open_store(self.world.directory).exchange(changes, after)
        if self.fault:
            raise PeerUnavailableError("the exchange is lost")
        return page._replace(time=self.world.time)

    def read_engine(self, total):
        self.cache.totals = PromptTotals("engine", total, {}, 0.5, read_at=self.now())

    def count(self):
        self.savings.update([Member("p", [], self.cache)])
        totals = self.savings.describe([], is_admin=True)
        return totals.num_prompt_tokens, sum(each.num_tokens for each in totals.request_misses)

    def list_events(self):
        return [(each.sequence, each.message) for each in self.events.list_events(pb.ListEventsRequest(page_size=1000)).events]


async def settle(routers, num_rounds=2):
    for router in routers * num_rounds:
        router.fault = None
        await router.shared._sync()


class Run:
    """Random steps of up to four routers, and what one router that never restarts would show after them."""

    def __init__(self, world, seed):
        self.world = world
        self.rng = random.Random(seed)
        self.routers = [Replica(world, self.rng.randrange(10**6)) for _ in range(self.rng.randint(2, 4))]
        self.values = {}
        self.messages = []
        self.engine_total = 1000
        self.num_tokens = 1000
        self.num_missed = 0

    async def write(self, router):
        key = self.rng.choice("abc")
        if router.values.get(key) is not None and self.rng.random() < 0.4:
            router.values.remove(key)
            self.values.pop(key, None)
        else:
            self.values[key] = self.rng.randrange(1000)
            router.values.put(key, self.values[key])

    async def add_event(self, router):
        message = str(len(self.messages))
        self.messages.append(message)
        if self.rng.random() < 0.5:
            router.events.add("operation", "info", "", message)
            return
        for each in self.routers:
            each.events.add("instance", "info", "", message, subject=message)

    async def serve(self, router):
        self.engine_total += 100
        self.num_tokens += 100
        self.num_missed += 7
        router.savings.add_miss("m", Miss(Cause.NEW_CONTENT, 7))
        router.read_engine(self.engine_total)

    async def scrape(self, router):
        assert router.count()[0] <= self.num_tokens

    async def sync(self, router):
        router.fault = self.rng.choice((None, None, None, "request", "response"))
        await router.shared._sync()

    async def lose_data(self, _):
        await self.world.client.flushall()

    async def replace_router(self, router):
        await settle(self.routers, 5)
        self.routers.remove(router)
        self.routers.append(Replica(self.world, self.rng.randrange(10**6)))
        await settle(self.routers[-1:], 1)

    async def restart_engine(self, router):
        """As in Prometheus, a restart is counted only if a reading precedes it and a lower one follows."""
        await self.serve(router)
        await settle(self.routers)
        router.count()
        await settle(self.routers)
        self.world.time += 30
        self.engine_total = 1
        self.num_tokens += 1
        witness = self.rng.choice(self.routers)
        witness.read_engine(1)
        witness.count()
        await settle(self.routers)

    async def play(self):
        await settle(self.routers)
        steps = [self.write, self.add_event, self.serve, self.scrape, self.sync, self.sync] * 5
        steps += [self.lose_data, self.lose_data, self.replace_router, self.restart_engine]
        for step in self.rng.choices(steps, k=60):
            self.world.time += 1
            await step(self.rng.choice(self.routers))
        await settle(self.routers, 5)
        for router in self.routers:
            router.read_engine(self.engine_total)
            assert router.count() == (self.num_tokens, self.num_missed)
            assert router.values.read() == self.values
            assert router.list_events() == self.routers[0].list_events()
            assert sorted((message for _, message in router.list_events()), key=int) == self.messages


@pytest.mark.parametrize("num_seeds", [8, pytest.param(100, marks=(pytest.mark.slow, pytest.mark.extended))])
async def test_routers_that_share_state_through_redis_agree_with_a_single_router_that_never_restarts(world, run_seed, num_seeds):
    for number in range(num_seeds):
        await world.client.flushall()
        await Run(world, f"{run_seed} {number}").play()


async def test_state_shared_between_routers_keeps_only_its_newest_entries_and_expires_them(world):
    one, other = routers = [Replica(world), Replica(world, 5e5)]
    for number in range(300):
        one.values.put(str(number), number, seconds=600)
    await settle(routers)
    assert sorted(other.values.read().values()) == list(range(200, 300))
    assert await world.client.hlen("{kvferry}:routers:values") == 100
    world.time += 601
    assert one.values.read() == other.values.read() == {}


async def test_router_rewrites_entries_that_were_lost_in_a_redis_failover(world):
    one = Replica(world)
    one.values.put("a", 1)
    await settle([one])
    replica = {key: await world.client.dump(key) for key in await world.client.keys()}
    one.values.put("b", 2)
    await settle([one])
    for key, data in replica.items():
        await world.client.restore(key, 0, data, replace=True)
    await world.client.config_set("maxmemory", 1)  # It is also full.
    later = Replica(world)
    await settle([one, later])
    assert later.values.read() == {"a": 1, "b": 2}


async def test_unreadable_entries_are_skipped_and_a_newer_format_is_left_alone(world):
    one, other = routers = [Replica(world), Replica(world)]
    one.values.put("a", "no number")
    one.shared.add_topic("of a later release", int, 600, 1).put("a", 1)
    one.values.put("b", 2)
    await settle(routers)
    await world.client.set("{kvferry}:format", 2)
    one.values.put("c", 3)
    await settle(routers)
    assert other.values.read() == {"b": 2}


async def test_link_incident_appears_once_on_every_router(world):
    routers = [Replica(world, origin) for origin in (0, 7000, 300)]
    culprit = Culprit(Scope.SENDER, "tcp", End("p", "tcp", ""))
    await settle(routers)
    for router in routers[:2]:
        world.time += 1
        router.incidents.open[culprit] = router.incidents._create(culprit, router.now())
    await settle(routers)
    for router in routers:
        assert [(each.culprit, router.now() - each.opened_at) for each in router.incidents.list_open()] == [(culprit, 1)]
    world.time += 1
    for router in routers[:2]:
        router.sharing.publish(*router.incidents.update(router.now()))
    await settle(routers)
    assert [(len(each.incidents.list_open()), len(each.incidents.list_closed())) for each in routers] == [(0, 1)] * 3


async def test_instance_that_times_out_is_avoided_by_all_routers_until_it_progresses(world):
    clock = SimpleNamespace(now=lambda: 10.0)
    routers = [Cluster(world.directory, Channels(clock, 60), clock, Metrics()) for _ in range(2)]
    witness, other = (each.registry.ledger for each in routers)
    for _ in range(2):
        witness.note_timeout("a", 0, ["b"], 10)
    witness.note_mismatch(("p", "d"), "lora", 10)
    await settle(routers)
    assert (other.find_suspended("m", 10), other.find_suspended("lora", 10)) == ({"a"}, {"a", ("p", "d")})
    witness.note_progress("a", 10)
    await settle(routers)
    assert not other.find_suspended("m", 10)
