"""Sends one request to a plain engine and through the router, and compares status, headers and whole bodies.

Only these may differ: generated IDs, times, the router's ``kvferry`` field, vLLM's hash of its settings, hop-by-hop headers, the
last digits of floats, and how a stream's tokens are grouped into events.
"""

import json
import re
from dataclasses import dataclass, field

import httpx
import pytest

_HOP_HEADERS = {"date", "server", "connection", "content-length", "transfer-encoding", "x-request-id"}
_HOP_HEADERS |= {"access-control-expose-headers", "vary"}  # The router exposes its own headers to web pages.
_HOP_HEADERS |= {"cache-control", "x-accel-buffering"}  # It also keeps proxies from buffering a stream.
_GENERATED_ID = re.compile(r"[0-9a-f]{8}-[0-9a-f-]{27}|[0-9a-f]{16,}")
_TIME = re.compile(r"created|.*_(at|ts|latency)")
_DELTAS = ("text", "content", "delta", "reasoning", "reasoning_content")


@dataclass
class Case:
    """A request that the plain engine answers with ``status``. Through the router it takes ``handoffs`` KV transfers."""

    path: str
    body: dict | None = None
    status: int | None = 200
    handoffs: int = 1
    method: str = "POST"
    headers: dict = field(default_factory=dict)
    ignored: tuple = ()

    def send(self, url):
        # httpx would refuse NaN and lone surrogates. Without spaces, the offsets in an engine's parse errors are comparable.
        content = None if self.body is None else json.dumps(self.body, separators=(",", ":"))
        headers = {"content-type": "application/json", **self.headers}
        with httpx.Client(timeout=180, trust_env=False, verify=False) as http:  # noqa: S501 (plain HTTP)
            return http.request(self.method, url + self.path, content=content, headers=headers)

    def compare(self, plain_url, router_url):
        """Assert that both answer alike, and return the router's response."""
        plain = self.send(plain_url)
        routed = self.send(router_url)
        assert self.status in (None, plain.status_code), plain.text[:2000]
        assert routed.status_code == plain.status_code, routed.text[:2000]
        assert _get_headers(routed) == _get_headers(plain)
        assert not (differences := list(_diff(self._read(plain), self._read(routed), ""))), "\n".join(differences[:20])
        return routed

    def _read(self, response):
        if response.headers.get("content-type", "").startswith("text/event-stream"):
            return self._scrub(_fold(response.text, is_cumulative=self.path == "/generate"))
        return self._scrub(response.json()) if response.content else None

    def _scrub(self, value):
        if isinstance(value, dict):
            kept = {name: each for name, each in value.items() if name not in ("kvferry", "system_fingerprint", *self.ignored)}
            return {name: "TIME" if _TIME.fullmatch(name) else self._scrub(each) for name, each in kept.items()}
        if isinstance(value, list):
            return [self._scrub(each) for each in value]
        return _GENERATED_ID.sub("ID", value) if isinstance(value, str) else value


def _get_headers(response):
    return {name: value for name, value in response.headers.items() if name not in _HOP_HEADERS}


def _fold(stream, *, is_cumulative):
    """Join the events of each kind and choice, in the order of their first appearance."""
    assert stream.endswith("\n\n")
    folded = {"last": stream.split("\n\n")[-2].partition("{")[0]}
    for number, raw in enumerate(stream.split("\n\n")[:-1]):
        head, _, data = raw.partition("data: ")
        if data != "[DONE]":
            event = json.loads(data)
            assert event.pop("sequence_number", number) == number
            [choice] = event.pop("choices", None) or [None]
            key = f"{head.strip()}[{choice['index'] if choice else event.get('index')}]"
            event["choice"] = choice
            folded[key] = event if is_cumulative else _join(folded.get(key), event, "")
    return folded


def _join(old, new, name):
    if isinstance(old, dict) and isinstance(new, dict):
        return {key: _join(old.get(key), new.get(key), key) for key in old | new}
    if type(old) is type(new) and (isinstance(new, list) or (isinstance(new, str) and name in _DELTAS)):
        return old + new
    return old if new is None else new


def _diff(plain, routed, path):
    if isinstance(plain, dict) and isinstance(routed, dict):
        for name in plain | routed:
            yield from _diff(plain.get(name, "ABSENT"), routed.get(name, "ABSENT"), f"{path}.{name}")
    elif isinstance(plain, list) and isinstance(routed, list) and len(plain) == len(routed):
        for index, pair in enumerate(zip(plain, routed, strict=True)):
            yield from _diff(*pair, f"{path}[{index}]")
    elif routed != (pytest.approx(plain, abs=1e-3) if isinstance(plain, float) else plain):
        yield f"{path}: plain {plain!a:.200}, routed {routed!a:.200}"
