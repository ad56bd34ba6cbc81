"""Where and when the requests of a leaving instance move, over scripted instances in simulated time."""

import asyncio
import math
from dataclasses import replace
from random import Random
from types import SimpleNamespace

import msgspec
import pytest

from kvferry.common.protocol.features import FeatureOff, OptionalFeature
from kvferry.common.protocol.trails import ACTION_HEADER, Action, Computation, Feature, Offer, Output, Record
from kvferry.errors import DeadlineExceededError, ProtocolError, Stage, Where
from kvferry.router.backends.proxy.resume.movable import Movable
from kvferry.router.backends.proxy.resume.moves import Mover
from kvferry.router.backends.proxy.resume.trail import Trail
from kvferry.router.fleet.instances import VLLM, Instance, KvFormat, Pair
from kvferry.router.fleet.registry import Registry
from kvferry.router.request.move import Move
from kvferry.types import Role
from tests.sim.loop import SimLoop

ROOM = 125  # A request has 90 prompt tokens and 10 output tokens, and needs a quarter more.
REFUSAL = ProtocolError("refused")
OFFER = Offer("kv", num_output_tokens=12)


def encode_record(num_output_tokens=10, **fields):
    return msgspec.json.encode(Record(0, 90, num_output_tokens, **fields)) + b"\n"


def make_format(weights="1", dtype="fp8"):
    return KvFormat(settings=(("weight_version", weights), ("dtype", dtype)), engine=VLLM)


class FakeMonitor:
    """An instance that responds to the actions in ``responses``. It is its own HTTP client."""

    def __init__(self, record):
        self.record = record
        self.client = self
        self.features = {Feature.PROOF}
        self.free_tokens = 1000
        self.responses = {}
        self.actions = []

    @property
    def instance(self):
        return self.record.instance

    def announce(self, **fields):
        self.record.instance = replace(self.instance, **fields)

    async def fetch(self, path, headers, body):
        action = headers[ACTION_HEADER].split()[0]
        self.actions.append(action)
        return (200, self.responses[action].strip()) if action in self.responses else (404, b"[]")


class FakeRun:
    """Records its moves. The lines in ``relayed`` reach the trail only through :meth:`recall`, as with the native relay."""

    def __init__(self, trail, relayed):
        self.trail = trail
        self.relayed = relayed
        self.may_move = True
        self.awaits_handoff = False
        self.position = SimpleNamespace(destination=None, move=None)
        self.progress = SimpleNamespace(recall=self.recall)
        self.moves = []

    @property
    def targets(self):
        return [move.target for move in self.moves]

    def recall(self):
        self.trail.extend(self.relayed)
        self.relayed = b""

    def move(self, target, offer, seconds):
        self.position.move = Move(None, None, None, target, offer, seconds)
        self.moves.append(self.position.move)

    def stay(self, error):
        self.position.move.has_stayed = True
        self.position.move.error = error
        self.take_over()

    def take_over(self):
        self.position.move.ended.set_result(None)
        self.position.move = None


class Fleet:
    """A leaving instance ``source``, and the targets ``a`` and ``b``, of which ``a`` has less load. There are two routers."""

    def __init__(self):
        self.loop = SimLoop(Random(0))
        self.loop.block(1000)
        registry = Registry()
        template = Instance("", Role.DECODE, ("m",), make_format(), can_resume=True, can_prove=True)
        registry.set_instances([replace(template, name=name) for name in ("source", "b", "a")], 0)
        for status in registry.statuses():
            registry.record_probe(status.pair, None, 0)
        monitors = {name: FakeMonitor(record) for name, record in registry.records.items()}
        self.source = monitors["source"]
        self.a = monitors["a"]
        self.b = monitors["b"]
        self.b.record.load = 5
        self.leaving = {"source"}
        clock = SimpleNamespace(now=self.loop.time)
        peers = SimpleNamespace(count_routers=lambda: 2)
        self.mover = Mover(monitors, registry=registry, clock=clock, peers=peers, spawn=self.loop.create_task, scheduler=None)

    def add_request(self, stream=True, **record):
        trail = Trail("id")
        run = FakeRun(trail, encode_record(**record) if stream else b"")
        attempt = Movable("source", run, trail, "m", {}, {"stream": stream}, "/v1/completions", {})
        self.mover.add(attempt)
        return attempt

    def enable_offers(self, offer=OFFER):
        self.source.features.add(Feature.OFFERS)
        self.a.features.add(Feature.OFFERS)
        self.source.responses[Action.OFFER] = msgspec.json.encode(offer)

    def wait(self, seconds=0):
        self.loop.run_until_complete(asyncio.sleep(seconds))

    def sweep(self):
        self.mover.sweep(self.leaving)
        self.wait()


@pytest.fixture
def fleet():
    fleet = Fleet()
    yield fleet
    errors = fleet.loop.unheard()
    fleet.loop.afterlife(1)
    assert not errors


def test_request_migrates_once_to_the_least_loaded_instance(fleet):
    run = fleet.add_request().run
    fleet.sweep()
    fleet.sweep()
    assert run.targets == ["a"]


UNFIT = {
    "not ready": lambda fleet, target: setattr(target.record, "is_ready", False),
    "paused": lambda fleet, target: setattr(target.record, "cooldown_until", math.inf),
    "cooling down": lambda fleet, target: setattr(target.record, "cooldown_until", fleet.loop.time() + 1),
    "leaving": lambda fleet, target: fleet.leaving.add(target.instance.name),
    "full": lambda fleet, target: setattr(target, "free_tokens", ROOM),
    "other weights": lambda fleet, target: target.announce(kv_format=make_format(weights="2")),
}


@pytest.mark.parametrize("reason", UNFIT)
def test_request_stays_on_the_draining_instance_until_a_migration_target_is_eligible(fleet, reason):
    run = fleet.add_request().run
    UNFIT[reason](fleet, fleet.b)
    fleet.a.free_tokens = 0
    fleet.sweep()
    assert not run.moves
    fleet.a.free_tokens = ROOM + 1
    fleet.sweep()
    assert run.targets == ["a"]


@pytest.mark.parametrize("fields", [{"can_prove": False}, {"kv_format": make_format(dtype="bf16")}], ids=["release", "KV format"])
def test_migration_target_of_an_earlier_release_or_another_kv_format_is_chosen_last(fleet, fields):
    fleet.a.announce(**fields)
    fleet.b.free_tokens = ROOM + 1
    runs = [fleet.add_request().run for _ in range(2)]
    fleet.sweep()
    assert [run.targets for run in runs] == [["b"], ["a"]]


OBSTACLES = {
    "instance stays": lambda attempt: setattr(attempt, "name", "b"),
    "run may not move": lambda attempt: setattr(attempt.run, "may_move", False),
    "KV has not arrived": lambda attempt: setattr(attempt.run, "awaits_handoff", True),
    "no output": lambda attempt: setattr(attempt.run, "relayed", encode_record(0)),
    "incomplete trail": lambda attempt: setattr(attempt.trail, "obstacle", "too long"),
    "media URL": lambda attempt: attempt.body.update(input=[{"image_url": "http://127.0.0.1/a.png"}]),
}


@pytest.mark.parametrize("obstacle", OBSTACLES)
def test_request_that_cannot_migrate_does_not_block_the_migration_of_others(fleet, obstacle):
    blocked = fleet.add_request()
    other = fleet.add_request()
    OBSTACLES[obstacle](blocked)
    fleet.sweep()
    assert (blocked.run.targets, other.run.targets) == ([], ["a"])


def test_request_whose_kv_predates_a_weight_update_is_not_migrated(fleet):
    attempt = fleet.add_request(outputs=(Output([1], computation=Computation(has_stale_kv=True)),))
    fleet.sweep()
    assert attempt.must_stay
    assert not attempt.run.moves


@pytest.mark.parametrize(("num_samples", "targets"), [(1, []), (2, ["a"])])
def test_request_migrates_only_if_one_of_its_sequences_is_unfinished(fleet, num_samples, targets):
    attempt = fleet.add_request(outputs=(Output([1], finish_reason="stop"),), has_finished=True)
    attempt.num_samples = num_samples
    fleet.sweep()
    assert attempt.run.targets == targets


@pytest.mark.parametrize(
    ("can_prove", "features_off", "num_reserved"),
    [(True, [], ROOM), (True, ["another"], ROOM), (True, [OptionalFeature.MOVE_ADMISSION], 2 * ROOM), (False, [], 2 * ROOM)],
)
def test_router_budgets_migrations_conservatively_if_the_target_does_not_check_its_own_capacity(
    fleet, can_prove, features_off, num_reserved
):
    fleet.leaving.add("b")
    fleet.a.announce(can_prove=can_prove)
    fleet.a.record.features_off = tuple(FeatureOff(feature, "") for feature in features_off)
    fleet.add_request()
    fleet.sweep()
    assert fleet.a.free_tokens == 1000 - num_reserved


@pytest.mark.parametrize("event", ["the request ends", "the drain is cancelled"])
def test_migration_that_is_no_longer_needed_frees_target_capacity_and_cancels_the_kv_transfer(fleet, event):
    fleet.enable_offers()
    attempt = fleet.add_request()
    fleet.mover.sweep(fleet.leaving)
    if event == "the request ends":
        fleet.mover.remove(attempt)
    else:
        fleet.leaving.clear()
    fleet.wait()
    fleet.sweep()
    assert not attempt.run.moves
    assert fleet.a.free_tokens == 1000
    assert fleet.source.actions == [Action.PROMPT, Action.OFFER, Action.WITHDRAW]


def test_refused_migration_alternates_between_targets_with_growing_backoff_and_timeout(fleet):
    run = fleet.add_request().run
    tries = []
    for second in range(25):
        fleet.sweep()
        if move := run.position.move:
            tries.append((second, move.target, move.seconds))
            run.stay(REFUSAL)
        fleet.wait(1)
    assert tries == [(0, "a", 15), (1, "b", 15), (5, "a", 30), (9, "b", 30), (17, "a", 40)]


def test_migration_refused_by_three_instances_backs_off_before_trying_a_fourth(fleet):
    attempt = fleet.add_request()
    attempt.tried.update(x=1, y=1, z=1)
    fleet.sweep()
    assert not attempt.run.moves
    fleet.wait(4)
    fleet.sweep()
    attempt.run.take_over()
    fleet.wait()
    assert not attempt.tried


@pytest.mark.parametrize("has_lost_source", [False, True])
def test_migration_times_out_only_if_the_source_instance_can_still_serve_the_request(fleet, has_lost_source):
    run = fleet.add_request().run
    fleet.sweep()
    [move] = run.moves
    move.has_lost_source = has_lost_source
    fleet.wait(14)
    assert not move.ended.done()
    fleet.wait(2)
    assert isinstance(move.error, DeadlineExceededError) != has_lost_source


@pytest.mark.parametrize(("response", "prompt"), [(b"[1,2]", "[1,2]"), (b"<html>", "")])
def test_prompt_fetched_for_a_migration_is_recorded_only_if_it_is_a_list_of_token_ids(fleet, response, prompt):
    fleet.source.responses[Action.PROMPT] = response
    attempt = fleet.add_request()
    fleet.sweep()
    assert attempt.trail.prompt == prompt


def test_migration_sends_no_unsupported_command_to_a_source_engine_of_an_earlier_release(fleet):
    fleet.enable_offers()
    fleet.source.features.remove(Feature.PROOF)
    run = fleet.add_request().run
    fleet.sweep()
    run.stay(REFUSAL)
    fleet.wait()
    assert fleet.source.actions == [Action.OFFER]


@pytest.mark.parametrize(("stage", "offers"), [(Stage.HANDOFF, [OFFER, None]), (None, [OFFER])])
def test_migration_is_retried_without_kv_transfer_only_if_the_kv_handoff_failed(fleet, stage, offers):
    fleet.enable_offers()
    fleet.source.responses[Action.SNAPSHOT] = encode_record()
    attempt = fleet.add_request(stream=False)
    fleet.sweep()
    attempt.run.stay(ProtocolError("failed", where=Where(stage)))
    fleet.wait()
    assert [move.offer for move in attempt.run.moves] == offers
    assert fleet.source.actions.count(Action.SNAPSHOT) == len(offers)
    assert Action.WITHDRAW in fleet.source.actions
    if stage:
        attempt.run.take_over()
        fleet.wait()
    assert attempt.tried == ({} if stage else {"a": 1})


def test_paused_stream_migrates_only_after_the_router_has_relayed_all_tokens_generated_so_far(fleet):
    fleet.enable_offers(Offer("kv", num_output_tokens=12, is_suspended=True))
    run = fleet.add_request().run
    fleet.sweep()
    fleet.wait(0.1)
    assert not run.moves
    run.relayed = encode_record(12)
    fleet.wait(0.1)
    assert run.targets == ["a"]
    run.take_over()
    fleet.wait()
    assert Action.WITHDRAW not in fleet.source.actions


def test_migration_of_a_non_streaming_request_completes_when_the_target_generates_a_new_token(fleet):
    run = fleet.add_request(stream=False).run
    fleet.sweep()
    assert not run.moves, "the source has no snapshot yet"
    fleet.source.responses[Action.SNAPSHOT] = encode_record(10)
    fleet.a.responses[Action.SNAPSHOT] = encode_record(10)
    fleet.sweep()
    fleet.wait(5)
    [move] = run.moves
    assert not move.ended.done()
    assert len(fleet.a.actions) < 15
    fleet.a.responses[Action.SNAPSHOT] = encode_record(11)
    fleet.wait(0.5)
    assert move.ended.done()
    assert not move.has_stayed


def test_explicitly_requested_migration_runs_once_to_the_given_instance_with_the_maximum_timeout(fleet):
    fleet.add_request()
    run = fleet.add_request().run
    assert fleet.loop.run_until_complete(fleet.mover.move_one(run)) is None
    run.position.destination = Pair(fleet.b.instance, fleet.b.instance)
    task = fleet.loop.create_task(fleet.mover.move_one(run))
    assert fleet.loop.run_until_complete(fleet.mover.move_one(run)) is None
    run.take_over()
    move = fleet.loop.run_until_complete(task)
    assert (move.target, move.seconds) == ("b", 40)
    assert fleet.b.free_tokens == 1000 - ROOM
