"""Puts known prefixes into a cluster, and reads its state without going through the dashboard's API."""

import contextlib
import os
import signal
from dataclasses import dataclass

from tests.system.e2e.cluster_process import ClusterProcess, wait_until

BLOCK_TOKENS = 16
MARKUP = "<img src=x onerror=alert(1)>"
PREFILLS = {"prefill-0", "prefill-1"}


@dataclass
class Stored:
    prompt: str
    request_id: str
    holder: str
    other: str


def make_prompt(topic, num_blocks):
    """Return several lines of text that fill ``num_blocks`` and start one more. The tokenizer has one token per byte."""
    return (f" {topic}\n" * 1000)[: num_blocks * BLOCK_TOKENS + 3]


class Cluster(ClusterProcess):
    def store(self, topic, num_blocks, **fields):
        prompt = make_prompt(topic, num_blocks)
        request_id = self.complete(prompt=prompt, max_tokens=2, **fields).raise_for_status().headers["x-request-id"]

        def find_sources():
            return [each["source"] for each in self.state()["handoffs"] if each["request"].startswith(request_id)]

        wait_until(find_sources, 60, "the router's cached state includes the hand-off")
        self.wait_quiet()
        holder = find_sources()[0].partition("@")[0]
        return Stored(prompt, request_id, holder, *(PREFILLS - {holder}))


@contextlib.contextmanager
def suspended(*pids):
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)
