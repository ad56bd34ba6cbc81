"""Steady requests through the routers' Service, by clients that check every answer and never retry."""

import contextlib
import itertools
import json
import re
import threading

import httpx

from tests.system.deploy.helm import decode
from tests.system.deploy.serving import connect

PROMPTS = [f"{index} is the number of this prompt. " * 4 for index in range(3)]


class Traffic:
    """``generate(prompt, num_tokens)`` returns the right answer. Each of the ``lengths`` gets four clients.

    Half of them stream, and half keep their connections open.

    Attributes:
        expects_handoffs: Clear it once instances of role ``both`` serve, which need not hand off such short prompts.
    """

    def __init__(self, cluster, generate, lengths, pause_seconds):
        self.expects_handoffs = True
        self._cluster = cluster
        self._generate = generate
        self._pause_seconds = pause_seconds
        self._num_ended = dict.fromkeys(itertools.product(lengths, (False, True), (False, True)), 0)
        self._lost = []
        self._stopped = threading.Event()

    @contextlib.contextmanager
    def running(self):
        """Send requests while the block runs, and then :meth:`check`."""
        for client in self._num_ended:
            self._cluster.spawn(self._run_client, *client)
        try:
            self._cluster.wait_for(lambda: any(self._num_ended.values()), "a request has ended")
            yield self
            self.check()
        finally:
            self._stopped.set()

    def check(self):
        """Wait for the requests in flight. Require that none was lost so far, and that the engines still hand KV off."""
        before = dict(self._num_ended)
        num_bytes = self._count_transferred()
        self._cluster.wait_for(lambda: all(self._num_ended[each] > before[each] for each in before), "the requests have ended")
        self._cluster.log(f"{sum(self._num_ended.values())} requests have ended, of which {len(self._lost)} were lost")
        assert not self._lost
        if self.expects_handoffs:
            self._cluster.wait_for(lambda: self._count_transferred() > num_bytes, "KV is handed off", 120)

    def _count_transferred(self):
        total = 0
        for pod in self._cluster.list_pods("prefill"):
            metrics = httpx.get(f"http://{pod.sandbox.address}:9410/metrics", trust_env=False, timeout=60).text
            total += sum(map(float, re.findall(r'\nkvferry_sidecar_transfer_bytes_total\S*"handoff"\S* (\S+)', metrics)))
        return total

    def _run_client(self, num_tokens, is_stream, keeps_connection):
        [address] = self._cluster.network.resolve("kvferry-router")
        ca = decode(self._cluster.get("Secret", "kvferry-https-tls"), "ca.crt")
        key = decode(self._cluster.get("Secret", "kvferry-auth"), "user-key")
        with connect(address, "kvferry-router", ca, key) as http:
            if not keeps_connection:
                http.headers["connection"] = "close"
            for number, prompt in enumerate(itertools.cycle(PROMPTS)):
                body = {"model": "tiny", "prompt": prompt, "max_tokens": num_tokens, "stream": is_stream}
                # The salt keeps the decode instance from finding the prompt in its own cache.
                body |= {"temperature": 0, "ignore_eos": True, "cache_salt": f"{id(http)}-{number}"}
                try:
                    text = _read_text(http.post("/v1/completions", json=body), is_stream)
                    expected = self._generate(prompt, num_tokens)
                    # vLLM leaves out an incomplete last character.
                    assert text.rstrip("\ufffd") == expected.rstrip("\ufffd"), f"a wrong answer: {text!r}"
                except (httpx.TransportError, AssertionError) as error:
                    self._lost.append(f"{num_tokens=} {is_stream=} {keeps_connection=}: {error!r}")
                    if not self._stopped.is_set():
                        self._cluster.log(f"LOST {self._lost[-1]}")
                self._num_ended[num_tokens, is_stream, keeps_connection] += 1
                if self._stopped.wait(1 if self._lost else self._pause_seconds):
                    return


def _read_text(response, is_stream):
    assert response.status_code == 200, response.text
    events = [response.text]
    if is_stream:
        events = re.findall(r"^data: (.*)", response.text, re.MULTILINE)
        assert events[-1:] == ["[DONE]"], events[-1:]
        events.pop()
    text = ""
    for event in map(json.loads, events):
        assert "choices" in event, event
        text += event["choices"][0]["text"]
    return text
