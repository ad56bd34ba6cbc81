"""Namespaces that wait for one link have their shares of what it carries."""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from fractions import Fraction
from random import Random

from hypothesis import given, settings
from hypothesis import strategies as st

from kvferry.keys import Namespace, derive_namespace
from kvferry.transfer.send.fair_queue import FairQueue

MOST = 1 << 20
NAMES = [Namespace(letter) for letter in "abcdefgh"]
A, B = NAMES[:2]
SIZES = [MOST, MOST, MOST, MOST // 2, 4096, 1]
weights = st.sampled_from([1, 1, 1, 2, 3, 10, 0.25])


class Senders:
    """Namespaces with frames of known sizes; and how many bytes of each went."""

    def __init__(self, weights: dict[Namespace, float]) -> None:
        self.shares: FairQueue[Namespace] = FairQueue(weights, MOST)
        self.frames: dict[Namespace, deque[int]] = defaultdict(deque)
        self.sent: Counter[Namespace] = Counter()

    def add(self, name: Namespace, nbytes: int) -> None:
        if not self.frames[name]:
            self.shares.wait(name, name)
        self.frames[name].append(nbytes)

    def send(self) -> int:
        name = self.shares.first()
        nbytes = self.frames[name].popleft()
        if self.frames[name]:
            self.shares.wait(name, name)
        self.shares.sent(name, nbytes)
        self.sent[name] += nbytes
        return nbytes


class Fluid:
    """What is ideal: all that have something are served at once, by their weights, however little it is."""

    def __init__(self, weights: dict[Namespace, float]) -> None:
        self.weights = {name: Fraction(weight) for name, weight in weights.items()}
        self.left: dict[Namespace, Fraction] = defaultdict(Fraction)
        self.sent: dict[Namespace, Fraction] = defaultdict(Fraction)

    def serve(self, nbytes: int) -> None:
        budget = Fraction(nbytes)
        while budget:
            busy = [name for name, left in self.left.items() if left]
            total = sum(self.weights[name] for name in busy)
            step = min(budget, *(self.left[name] * total / self.weights[name] for name in busy))
            for name in busy:
                self.left[name] -= step * self.weights[name] / total
                self.sent[name] += step * self.weights[name] / total
            budget -= step


@given(chosen=st.lists(weights, min_size=2, max_size=8), random=st.randoms(use_true_random=False))
def test_backlogged_namespace_lags_its_fair_share_of_bytes_by_less_than_the_maximum_frame_size(
    chosen: list[float], random: Random
) -> None:
    by_name = dict(zip(NAMES, chosen, strict=False))
    senders = Senders(by_name)
    for _ in range(150):
        for name in by_name:
            while len(senders.frames[name]) < 2:
                senders.add(name, random.choice(SIZES))
        senders.send()
        total = senders.sent.total()
        for name, weight in by_name.items():
            assert senders.sent[name] > total * weight / sum(chosen) - MOST


@given(chosen=st.lists(weights, min_size=2, max_size=8), random=st.randoms(use_true_random=False))
@settings(max_examples=30)
def test_each_tenant_gets_nearly_its_weighted_share_of_bandwidth_as_others_come_and_go(
    chosen: list[float], random: Random
) -> None:
    """So what idle ones leave goes to the others by their weights, and one with a frame at a time gets no more than its share."""
    by_name = dict(zip(NAMES, chosen, strict=False))
    senders = Senders(by_name)
    ideal = Fluid(by_name)
    often = random.random()
    for _ in range(100):
        for name in by_name:
            if not senders.frames[name] and random.random() < often:
                for nbytes in random.choices(SIZES, k=random.choice([1, 1, 2, 5])):
                    senders.add(name, nbytes)
                    ideal.left[name] += nbytes
        if any(senders.frames.values()):
            ideal.serve(senders.send())
        else:
            assert not senders.shares
        for name in by_name:
            assert senders.sent[name] > ideal.sent[name] - 2 * MOST


def test_namespace_that_requeues_after_each_frame_gets_no_more_than_its_share() -> None:
    senders = Senders({A: 10})
    before = 0
    for _ in range(1100):
        while len(senders.frames[A]) < 2:
            senders.add(A, MOST)
        if not senders.frames[B] and senders.sent[B] == before:  # not at once, but after a frame of the other one
            senders.add(B, MOST)
        before = senders.sent[B]
        senders.send()
    assert 90 * MOST <= senders.sent[B] <= 101 * MOST


def test_new_namespaces_do_not_starve_existing_ones() -> None:
    senders = Senders({})
    for number in range(1000):
        while len(senders.frames[A]) < 2:
            senders.add(A, MOST)
        if not any(frames for name, frames in senders.frames.items() if name != A):
            senders.add(Namespace(str(number)), MOST)
        senders.send()
    assert abs(senders.sent[A] - 500 * MOST) <= MOST


def test_removed_sender_sends_nothing_and_delays_no_other() -> None:
    shares: FairQueue[str] = FairQueue({A: 10}, MOST)
    shares.leave(A, "nobody")
    for name, who in ((A, "a1"), (A, "a2"), (B, "b1")):
        shares.wait(name, who)
    assert shares.first() == "a1"
    shares.leave(A, "a1")
    assert shares.first() == "a2"
    shares.sent(A, MOST)
    assert shares.first() == "b1"
    shares.leave(B, "b1")
    assert not shares
    shares.wait(A, "a3")
    assert shares.first() == "a3"


def test_cache_salts_share_the_weight_of_their_tenant():
    queue = FairQueue({"acme": 3.0}, 100)
    served = []
    for namespace in ("other", *(derive_namespace("acme", salt) for salt in "123456789")):
        queue.wait(namespace, namespace)
    for _ in range(400):
        served.append(namespace := queue.first())
        queue.wait(namespace, namespace)
        queue.sent(namespace, 100)
    assert abs(served.count("other") - 100) <= 1
