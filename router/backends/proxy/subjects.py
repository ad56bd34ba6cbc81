"""Describes a proxied request to :mod:`kvferry.router.request.suspicion`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Protocol

from xxhash import xxh3_128

from kvferry.router.backends.proxy.recording import Recording
from kvferry.router.backends.proxy.stated_work import read_stated_work
from kvferry.router.payloads.bodies import is_set, splice
from kvferry.router.payloads.spliced import Outgoing, Spliced
from kvferry.router.request.run import Run

# These may change in a retry, and do not change what an engine computes.
_INCIDENTAL_FIELDS = frozenset({"request_id", "rid", "metadata", "stream", "stream_options"})


class _Call(Protocol):
    @property
    def path(self) -> str: ...
    @property
    def headers(self) -> Mapping[str, str]: ...
    @property
    def body(self) -> Mapping[str, Any]: ...
    @property
    def form(self) -> Outgoing | None: ...


class _Request(Protocol):
    run: Run[bytes]
    recording: Recording

    @property
    def call(self) -> _Call: ...


class ProxySubject:
    def __init__(self, request: _Request) -> None:
        self._request = request

    @property
    def tenant(self) -> str:
        return self._request.run.permit.tenant

    def compute_digest(self) -> bytes:
        call = self._request.call
        digest = xxh3_128(call.path.encode(errors="replace"))
        if call.form:
            _, _, boundary = call.headers["content-type"].partition("boundary=")  # The router has drawn it at random.
            digest.update(bytes(call.form).replace(boundary.encode(), b""))
        body = splice({name: call.body[name] for name in sorted(call.body.keys() - _INCIDENTAL_FIELDS)})
        for part in body.slices(len(body)) if isinstance(body, Spliced) else (body,):
            digest.update(part)
        return digest.digest()

    def count_streamed(self) -> int:
        request = self._request
        call = request.call
        if not is_set(call.body, "stream"):
            return 0
        request.run.progress.recall()
        num_tokens = request.recording.count_output() or request.run.position.feedback.num_outputs
        return num_tokens // max(1, read_stated_work(call.path, call.body).num_samples)
