"""Restarts each instance of a pool under the traffic of agents, and compares their cached tokens with a run without restarts."""

import random
import threading
from concurrent.futures import ThreadPoolExecutor

NUM_AGENTS = 12
NUM_BUSY_AGENTS = 2
_FIRST_TOKENS = 512
_TURN_TOKENS = 64
_MAX_TOKENS = 960


class Agent:
    """``send(tokens)`` returns the generated tokens, and the number of the prompt's that were cached."""

    def __init__(self, seed, send):
        self.num_cached = 0
        self.num_sent = 0
        self._random = random.Random(seed)
        self._send = send
        self._tokens = []

    def take_turn(self):
        is_new = not 0 < len(self._tokens) < _MAX_TOKENS - _TURN_TOKENS
        if is_new:
            self._tokens = []
        self._tokens += self._random.choices(range(256), k=_FIRST_TOKENS if is_new else _TURN_TOKENS)
        output, num_cached = self._send(self._tokens)
        if not is_new:
            self.num_cached += num_cached
            self.num_sent += len(self._tokens)
        self._tokens += output

    def work(self, stop):
        while not stop.wait(2):
            self.take_turn()


def measure_cached_share(seed, send, interruptions):
    """Return the share of cached tokens in all turns but the first ones. Any failed request raises.

    Most agents wait for a tool during each of the ``interruptions``, so no read of theirs saves a prefix. The others go on.
    """
    agents = [Agent(f"{seed} {number}", send) for number in range(NUM_AGENTS)]
    stop = threading.Event()
    with ThreadPoolExecutor(NUM_AGENTS + NUM_BUSY_AGENTS) as threads:
        busy = [threads.submit(Agent(f"{seed} busy {number}", send).work, stop) for number in range(NUM_BUSY_AGENTS)]
        try:
            list(threads.map(Agent.take_turn, agents))
            for interrupt in interruptions:
                interrupt()
                list(threads.map(Agent.take_turn, agents))
        finally:
            stop.set()
        for each in busy:
            each.result()
    return sum(each.num_cached for each in agents) / sum(each.num_sent for each in agents)


def check_rolling_restart(send, restarts, pause):
    """``restarts`` has a function for each instance, which stops it by SIGTERM and waits until its successor is in service."""
    undisturbed = measure_cached_share("undisturbed", send, [pause] * len(restarts))
    restarted = measure_cached_share("restarted", send, restarts)
    print(f"cached tokens: {restarted:.1%} with restarts, {undisturbed:.1%} without")
    assert undisturbed > 0.8
    assert restarted > undisturbed - 0.05
