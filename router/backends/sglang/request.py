"""Translates the state machine's commands into HTTP requests to SGLang instances."""

from __future__ import annotations

import asyncio
import contextlib
import re
import secrets
from collections.abc import Iterator
from dataclasses import replace

from pydantic_core import to_json

from kvferry.errors import PeerUnavailableError, Stage, UnknownModelError, Where
from kvferry.router import steps
from kvferry.router.backends.proxy.bodies import find_stream_error, serialize_prompt
from kvferry.router.backends.proxy.request import COMPLETION_PATHS, ProxyAttempt, ProxyRequest
from kvferry.router.backends.proxy.stream import read_body
from kvferry.router.backends.sglang import bodies
from kvferry.router.backends.sglang.backend import SglangBackend
from kvferry.router.backends.sglang.monitor import Monitor
from kvferry.router.instances import ANY_MODEL, SGLANG, Pair
from kvferry.router.scheduling.policy import Demand
from kvferry.types import RequestId

__all__ = ["SPLIT_PATHS", "SglangRequest"]

SPLIT_PATHS = (*COMPLETION_PATHS, "/generate", "/v1/responses", "/v1/messages")

_TRANSFER_ERROR = re.compile(r'KVTransferError(?:[^"\\]|\\.)*')  # Up to the end of the JSON string.
# A failed hand-off fails on both instances. The decode instance's error usually names the cause, so it gets a head start.
_DECODE_ERROR_SECONDS = 0.25


class SglangRequest(ProxyRequest[SglangBackend]):
    """A request that needs a pair if it generates tokens, because SGLang's decode instances cannot prefill."""

    max_attempts = 3
    dialect = bodies.DIALECT

    async def prepare(self) -> Demand:
        splits, registry = self.call.path in SPLIT_PATHS, self._backend.cluster.registry
        if splits and self._backend.history is not None and not self._prefixes:
            self._hash_prompt(serialize_prompt(self.call.body))
        hits = await self._estimate_hits()
        if splits and not registry.serves(self._model, SGLANG) and not registry.is_away(self._model):
            known = {model for each in self._backend.monitors.values() for model in each.instance.models}
            if known.isdisjoint((self._model, ANY_MODEL)) and self._model != ANY_MODEL:
                raise UnknownModelError(f"model: {self._model[:200]!r} does not exist", hint="See /v1/models.", field="model")
        return replace(self._build_demand(hits, aggregated=not splits), needs_handoff=splits)

    def _create_attempt(self, pair: Pair) -> _Attempt:
        return _Attempt(self, self._backend, pair)


class _Attempt(ProxyAttempt[Monitor]):
    def __init__(self, request: SglangRequest, backend: SglangBackend, pair: Pair) -> None:
        super().__init__(request, backend, pair)
        self._backend = backend
        self._room = 1 + secrets.randbits(62)  # 0 means that no metadata has arrived.
        self._prefilled: asyncio.Future[bytes] | None = None
        self._decode_body = b""

    async def prefill(self) -> None:
        source, fields = self._monitors[self._prefill], {**self._body, **self._get_decode_fields()}
        body, self._decode_body = bodies.build_pair(
            fields, source.bootstrap_host, source.bootstrap_port, self._room, is_retry=self._run.attempts > 1
        )
        self._prefilled = asyncio.get_running_loop().create_future()
        await self._run.emit(steps.DecodeReady())
        try:
            with _attribute_to_pair():
                async with self._open(self._prefill, body) as response:
                    self._prefilled.set_result(self._feedback.note_prefill(await read_body(response)))
        except PeerUnavailableError as error:
            if error.where.stage is Stage.HANDOFF:
                await asyncio.sleep(_DECODE_ERROR_SECONDS)
            raise

    async def decode(self) -> None:
        with _attribute_to_pair():
            await self._relay_decode(self._decode_body or to_json(self._call.body))

    def abort(self, why: str) -> None:
        """Do nothing, because SGLang aborts a request whose connection has closed."""

    async def _inspect(self, output: bytes, *, last: bool) -> bytes:
        if not self._has_output and self._prefilled is not None:
            if self._request.is_stream:
                if message := find_stream_error(output):
                    raise PeerUnavailableError("the instance failed", where=Where(peer=self._decode), why=message)
            elif self._call.body.get("return_logprob"):
                output = bodies.merge_prompt_logprobs(await asyncio.shield(self._prefilled), output)
            source = self._monitors[self._prefill]
            if (sidecar := source.instance.node) and not bodies.is_batch(self._call.body):
                self._report = self._backend.request_report(source, RequestId(str(self._room)), sidecar.control)
                self._feedback.expect_report(self._report)
        await self._collect_report(output, last=last)
        return output


@contextlib.contextmanager
def _attribute_to_pair() -> Iterator[None]:
    """Blame a failed transfer on the pair, because the instance that reports it may be the healthy one."""
    try:
        yield
    except PeerUnavailableError as error:
        if not (found := _TRANSFER_ERROR.search(error.why)):
            raise
        raise PeerUnavailableError("the KV transfer failed", where=Where(stage=Stage.HANDOFF), why=found[0]) from None
