"""Seeded conversations through several routers, which put off tokenizing the ends of their turns.

The prefix finders and cache mirrors are real, and each turn goes to the instances with the best reported hits. The oracle
tokenizes every prompt as a whole, and compares it with the prompts that each instance has served.

Cache reports arrive at once and instances are idle, so nothing excuses a missed hit.
"""

import asyncio
import json
import operator
import random
from collections import Counter, defaultdict
from itertools import accumulate, takewhile
from types import SimpleNamespace

import pytest

from kvferry.common.metrics import Metrics
from kvferry.common.prefixes.prefix_hashes import hash_blocks
from kvferry.router.backends.proxy.kv_events import CacheMirror
from kvferry.router.backends.proxy.monitor import ProxyMonitor
from kvferry.router.backends.proxy.prefixes import finder, known_prompts, next_turns
from kvferry.router.backends.proxy.rank_events import InstanceMirror
from kvferry.router.cluster import Cluster
from kvferry.router.payloads.bodies import read
from kvferry.router.scheduling.policy import Demand
from kvferry.types import Role
from tests.router.backends.proxy.chats import build_chat

BLOCK_TOKENS = 16
NUM_TURNS = 60
DISTURBANCES = ("edit", "edit_end", "branch", "retry", "long_turn", "pause", "spill", "reset", "restart", "refuse")
MARKS = {"user": 1, "assistant": 2, "end": 3, ".": 4}


def encode(messages):
    """Tokenize a chat whose words are numbers."""
    words = " ".join(f"{each['role']} {each['content']} end" for each in messages).split()
    return [MARKS.get(word) or int(word) for word in (*words, "assistant")]


def count_common(one, other):
    return sum(takewhile(bool, map(operator.eq, one, other)))


class LocalMirror(CacheMirror):
    async def _subscribe(self):
        """Do nothing, because the instance applies its events directly."""


class Instance:
    """An instance's cache, and the routers' client for it."""

    def __init__(self, name, role):
        self.name = name
        self.role = role
        self.refuses = False
        self.rendered = []
        self.prompts = []
        self.mirrors = []
        self.events = []

    async def fetch(self, path, headers, body):
        tokens = encode(json.loads(bytes(body))["messages"])
        self.rendered.append(len(tokens))
        return 400 if self.refuses else 200, json.dumps({"tokens": tokens}, separators=(",", ":")).encode()

    def count_cached(self, tokens):
        longest = max((count_common(each, tokens) for each in self.prompts), default=0)
        return longest - longest % BLOCK_TOKENS

    def serve(self, tokens):
        start = self.count_cached(tokens)
        end = len(tokens) - len(tokens) % BLOCK_TOKENS
        if start == end:
            return
        self.prompts = [each for each in self.prompts if each != tokens[: len(each)]]
        self.prompts.append(tokens)
        blocks = [tuple(tokens[first : first + BLOCK_TOKENS]) for first in range(0, end, BLOCK_TOKENS)]
        hashes = list(accumulate(blocks, lambda parent, block: hash((parent, block)), initial=0))
        parent, *new = hashes[start // BLOCK_TOKENS :]
        event = {"type": "BlockStored", "block_size": BLOCK_TOKENS, "token_ids": tokens[start:end]}
        self._publish(event | {"parent_block_hash": parent or None, "block_hashes": new})

    def reset(self):
        self.prompts.clear()
        self._publish({"type": "AllBlocksCleared"})

    def _publish(self, event):
        self.events.append(event)
        for mirror in self.mirrors:
            mirror._apply(event)


class Router:
    def __init__(self, instances, clock):
        self.cluster = Cluster(None, None, clock, Metrics())
        self.turns = defaultdict(list)  # The time and length of each turn, by the conversation's first message.
        names = "clock", "directory", "erased", "get_directory_error", "metrics", "registry", "rng", "spawn"
        self.finder = finder.PrefixFinder(is_predictive=True, **{name: getattr(self.cluster, name) for name in names})
        parts = {name: getattr(self.cluster, name) for name in ("catalog", "clock", "registry", "scheduler")}
        monitors = [ProxyMonitor(each, each.role, "vllm", **parts) for each in instances]
        for monitor in monitors:
            monitor._update(models=("tiny",))
        self.cluster.registry.set_instances([each.instance for each in monitors], clock.now())
        for status in self.cluster.registry.statuses():
            self.cluster.registry.record_probe(status.pair, None, clock.now())
        for instance, monitor in zip(instances, monitors, strict=True):
            monitor.mirror = InstanceMirror(["local"], monitor.cache, LocalMirror)
            [mirror] = monitor.mirror.ranks
            mirror._clear(is_complete=True)
            mirror._apply(*instance.events)
            instance.mirrors.append(mirror)
            self.finder.update(monitor)


class World:
    def __init__(self, seed, *, is_disturbed):
        self.rng = rng = random.Random(seed)
        self.seed = seed
        self.now = 0.0
        self.clock = SimpleNamespace(now=lambda: self.now)
        self.disturbances = rng.sample(DISTURBANCES, rng.randint(1, 6)) if is_disturbed else []
        self.prefills = [Instance(f"p{index}", Role.PREFILL) for index in range(rng.randint(2, 3))]
        self.decodes = [Instance(f"d{index}", Role.DECODE) for index in range(rng.randint(1, 3))]
        self.instances = self.prefills + self.decodes
        self.routers = [Router(self.instances, self.clock) for _ in range(rng.randint(1, 3))]
        self.max_words = rng.choice((3, 10, 30))
        self.max_seconds = rng.choice((1, 40))
        preamble = self.write(rng.choice((1, 1000, 1900)))
        self.chats = [[f"{preamble} {self.write(2000 - len(preamble.split()))}"] for _ in range(rng.randint(1, 2))]
        self.counts = Counter()

    def write(self, num_words):
        return " ".join(str(self.rng.randrange(10**8, 10**9)) for _ in range(num_words))

    async def run(self):
        for number in range(NUM_TURNS):
            event = self.rng.choice(self.disturbances) if self.disturbances and self.rng.random() < 0.3 else ""
            self.change_fleet(event)
            try:
                await self.send(self.write_turn(event), event)
            except AssertionError as error:
                error.add_note(f"seed {self.seed}, turn {number}, event {event!r} of {self.disturbances}")
                raise

    def change_fleet(self, event):
        rng = self.rng
        self.now += rng.choice((61, 601)) if event == "pause" else rng.uniform(0, self.max_seconds)
        if event == "reset":
            rng.choice(self.instances).reset()
        elif event == "restart":
            self.routers[rng.randrange(len(self.routers))] = Router(self.instances, self.clock)
        for instance in self.instances:
            instance.refuses = event == "refuse"
            instance.rendered.clear()

    def write_turn(self, event):
        rng = self.rng
        texts = rng.choice(self.chats)
        if event == "branch":
            texts = texts[: rng.randrange(1, len(texts) + 1, 2)]
            self.chats.append(texts)
        elif event in ("edit", "edit_end"):
            index = rng.randrange(len(texts)) if event == "edit" else -1
            words = texts[index].split()
            words[rng.randrange(len(words))] = self.write(1)
            texts[index] = " ".join(words)
        if event != "retry":
            texts.append(self.write(rng.randint(1, self.max_words)))
            texts.append(self.write(rng.randint(1, 800 if event == "long_turn" else self.max_words)))
        return build_chat(*texts)

    async def send(self, messages, event):
        router = self.rng.choice(self.routers)
        tokens = encode(messages)
        body = read(json.dumps({"messages": messages}).encode())
        demand = await router.finder.refine(Demand("tiny", engine="vllm"), body, {})
        has_waited = any(each.rendered for each in self.instances)
        if event != "refuse" or not has_waited:
            self.check(demand, tokens, is_exact=has_waited)
        turns = router.turns[messages[0]["content"]]
        if turns and not self.disturbances:
            check_lag(demand, turns)
        turns.append((self.now, len(tokens)))
        for group in (self.prefills, self.decodes):
            best = max(group, key=lambda each: (demand.hit_ratios.get(each.name, 0), self.rng.random()))
            chosen = self.rng.choice(group) if event == "spill" else best
            chosen.serve(tokens)
        await asyncio.gather(*router.cluster._background)
        sizes = [size for each in self.instances for size in each.rendered]
        self.counts.update(waited=has_waited, rendered=bool(sizes), whole=len(tokens) in sizes)

    def check(self, demand, tokens, *, is_exact):
        cached = {each.name: each.count_cached(tokens) for each in self.instances}
        claimed = {name: round(demand.hit_ratios.get(name, 0) * demand.prompt_tokens) for name in cached}
        if is_exact:
            assert demand.prompt_tokens == len(tokens)
            assert claimed == cached
        assert demand.prompt_tokens == pytest.approx(len(tokens), rel=0.03), "wrong length"
        assert max(claimed.values()) <= demand.prompt_tokens
        hashes = list(demand.block_hashes[BLOCK_TOKENS])
        num_right = count_common(hashes, hash_blocks((), tokens, BLOCK_TOKENS))
        assert num_right >= 0.98 * len(hashes) - 1, "the remembered tokens are of another prompt"
        for group in (self.prefills, self.decodes):
            names = [each.name for each in group]
            top = max(map(claimed.get, names))
            worst = min(cached[name] for name in names if claimed[name] == top)
            assert worst == max(map(cached.get, names)), f"missed the longest hit: {claimed=} {cached=}"
        # The router cannot see an edit or a branch in the text that it has not tokenized, which is up to 22% of a prompt.
        max_excess = (0.25 if self.disturbances else 0.03) * len(tokens)
        assert all(claimed[name] <= cached[name] + max_excess for name in cached), f"invented a hit: {claimed=} {cached=}"


def check_lag(demand, earlier_turns):
    """Require that the router's previous turn has left it at most about 5% and 60 s behind the conversation."""
    max_known = (len(demand.block_hashes[BLOCK_TOKENS]) + 1) * BLOCK_TOKENS
    last_time, last_length = earlier_turns[-1]
    assert last_length <= 1.06 * max_known, "too much text is not tokenized"
    assert all(length <= max_known for time, length in earlier_turns if time < last_time - 60), "the tokens are too old"


async def run_worlds(first_seed, num_seeds, *, is_disturbed):
    """Return the fractions of turns that waited for their tokens, were rendered at all, and were rendered whole."""
    counts = Counter()
    for seed in range(first_seed, first_seed + num_seeds):
        world = World(seed, is_disturbed=is_disturbed)
        await world.run()
        counts.update(world.counts)
    return {name: count / (num_seeds * NUM_TURNS) for name, count in counts.items()}


@pytest.fixture(autouse=True)
def _learn_at_once(monkeypatch):
    monkeypatch.setattr(finder, "_LEARN_DELAY_SECONDS", 0)
    monkeypatch.setattr(finder, "_TOKENIZE_SECONDS", 60)


async def test_growing_conversations_stay_on_their_instances_with_little_tokenizing(run_seed):
    fractions = await run_worlds(run_seed, 6, is_disturbed=False)
    assert fractions["waited"] < 0.3
    assert fractions["rendered"] < 0.8
    assert fractions["whole"] < 0.15


@pytest.mark.slow
async def test_chat_turns_are_routed_to_their_longest_cached_prefix_despite_edited_or_forked_histories_and_faults(run_seed):
    fractions = await run_worlds(run_seed, 10, is_disturbed=True)
    assert fractions["waited"] < 0.9


@pytest.mark.parametrize(
    ("module", "name", "value", "is_disturbed", "finding"),
    [
        (next_turns, "_MAX_UNRENDERED_GROWTH", 2, False, "too much text"),
        (known_prompts, "_RENEWAL_SECONDS", 600, False, "too old"),
        (next_turns, "_MIN_REPEATED_RATIO", 0.5, True, "another prompt|invented a hit"),
    ],
)
async def test_simulated_conversations_detect_a_bug_injected_into_the_routers_prefix_matching(
    module, name, value, is_disturbed, finding, monkeypatch
):
    monkeypatch.setattr(module, name, value)
    with pytest.raises(AssertionError, match=finding):
        await run_worlds(0, 20, is_disturbed=is_disturbed)


async def test_simulation_catches_an_injected_bug_that_considers_only_one_instances_cached_prefix(monkeypatch):
    def estimate_first_holder(turn, hits, records, now):
        return next_turns.estimate_hits(turn, hits, {"p0": records["p0"]}, now)

    monkeypatch.setattr(finder, "estimate_hits", estimate_first_holder)
    with pytest.raises(AssertionError, match="missed the longest hit"):
        await run_worlds(0, 20, is_disturbed=True)
