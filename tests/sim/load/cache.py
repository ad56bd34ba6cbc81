"""An instance's prefix cache and its feed to the routers. Only system prompts recur, so it has nothing else."""

from __future__ import annotations

import math
from array import array

import msgspec
import numpy as np

from kvferry.common.prefixes.prefix_hashes import hash_blocks
from kvferry.common.protocol.cache_runs import HEARTBEAT_SECONDS, LENGTH, RUN_BLOCKS, Run, Update, digest_salt
from tests.sim.load.clients import build_system_prompt

BLOCK_TOKENS = 16


class PrefixCache:
    def __init__(self, loop):
        self._loop = loop
        self._num_tokens = {}  # By cache salt.
        self._runs = {}
        self._next_numbers = {}  # By subscriber.

    def count_hit(self, job):
        return min(job.client.num_shared_tokens, self._num_tokens.get(job.salt, 0))

    def add(self, job):
        if self.count_hit(job) == job.client.num_shared_tokens:
            return
        self._num_tokens[job.salt] = job.client.num_shared_tokens
        tokens = np.frombuffer(build_system_prompt(job.client).encode(), np.uint32)
        hashes = hash_blocks((job.salt,), tokens, BLOCK_TOKENS)
        for start in range(0, len(hashes), RUN_BLOCKS):
            packed = array("q", hashes[start : start + RUN_BLOCKS]).tobytes()
            self._runs[hashes[start]] = Run(packed, 0, digest_salt(job.salt), self._loop.time())
        for call in self._next_numbers:
            self._publish(call)

    def subscribe(self, call):
        call.start(200, {})
        call.on_abort = lambda: self._next_numbers.pop(call)
        self._next_numbers[call] = 0
        self._publish(call)
        self._send_heartbeat(call)

    def _publish(self, call):
        update = Update(
            number=self._next_numbers[call],
            runs=self._runs,
            block_tokens=BLOCK_TOKENS,
            page_tokens=BLOCK_TOKENS,
            has_more=False,
            is_complete=True,
            now=self._loop.time(),
            cleared_at=-math.inf,
            removed_at=-math.inf,
        )
        self._next_numbers[call] += 1
        frame = msgspec.msgpack.encode(update)
        call.write(LENGTH.pack(len(frame)) + frame)

    def _send_heartbeat(self, call):
        if not call.response.has_ended:
            call.write(LENGTH.pack(0))
            self._loop.call_later(HEARTBEAT_SECONDS, self._send_heartbeat, call)
