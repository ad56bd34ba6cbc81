"""Serves AuditPrompt for the reference engine, by comparing outputs instead of KV.

The decode instance's first step reads all the KV that was handed off. The prefill instance then computes the same step from the
tokens alone, and the log probabilities of both must agree.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Any

from kvferry.common.protocol.sketches import Outcome
from kvferry.common.redact import redact
from kvferry.errors import InvalidRequestError, KvferryError
from kvferry.handoff import HandoffReport
from kvferry.keys import Namespace
from kvferry.proto import admin_pb2 as pb
from kvferry.router.admin.audits import can_hand_off, validate_abort
from kvferry.router.api.tenants import Tenant
from kvferry.router.audit.engines import CALL_SECONDS
from kvferry.router.audit.logprobs import MAX_DIFFERENCE, NUM_LOGPROBS, measure_difference
from kvferry.router.backends.proxy.client import quote_response
from kvferry.router.backends.proxy.marks import Mark
from kvferry.router.backends.proxy.request import Call
from kvferry.router.backends.reference.backend import ReferenceBackend
from kvferry.router.backends.reference.monitor import Monitor
from kvferry.router.backends.reference.request import ReferenceRequest
from kvferry.router.fleet.instances import Instance, Pair
from kvferry.router.fleet.lag import running_timeout
from kvferry.router.payloads.bodies import parse, write

_PATH = "/v1/completions"
_HEADERS = {"content-type": "application/json"}
_SUPPORTED_FIELDS = ("instances", "token_ids", "model", "tenant", "abort_after_seconds", "report_coverage")
_MIN_DTYPE_BYTES = 4


class _CheckRequest(ReferenceRequest):
    max_attempts = 1  # A retry would hide a failed hand-off.


class ReferenceChecks:
    """Keeps no state between calls."""

    def __init__(self, backend: ReferenceBackend) -> None:
        self._backend = backend

    def serves(self, request: pb.AuditPromptRequest) -> bool:
        """Return whether the request names instances, and all of them run the reference engine."""
        names = {each.name for each in request.instances}
        return bool(names) and names <= self._list_monitors().keys()

    async def check(self, request: pb.AuditPromptRequest) -> pb.AuditPromptResponse:
        """Raises InvalidRequestError. A failure of an instance makes the outcome "untested" instead."""
        known = self._list_monitors()
        monitors = [known[each.name] for each in request.instances]
        instances = [each.instance for each in monitors]
        _validate(request, instances)
        tenant = Tenant.parse((), request.tenant, None)
        response = pb.AuditPromptResponse(outcome=Outcome.UNTESTED)
        if request.report_coverage:
            response.coverage.not_compared.append("the KV itself")
        layout = instances[0].kv_format.layout
        assert layout is not None  # noqa: S101 - only a sidecar announces this engine
        dtype = layout.dtype
        if dtype.itemsize < _MIN_DTYPE_BYTES:
            response.reason = f"rounding in {dtype.value} can hide wrong KV, so the reference engine needs --dtype float32"
            return response
        try:
            async with asyncio.timeout(request.abort_after_seconds or None):
                if request.token_ids:
                    await self._compare(Pair(*instances), request.token_ids, tenant.namespace, response)
                else:
                    response.engine.CopyFrom(self._describe(monitors[0], dtype.value))
        except TimeoutError:
            response.reason = "the request was aborted"
        except KvferryError as error:
            response.reason = redact(f"{error.what}: {error.why}".removesuffix(": "))
        return response

    def _list_monitors(self) -> dict[str, Monitor]:
        records = self._backend.registry.records
        return {each.instance.label: each for name, each in self._backend.monitors.items() if name in records}

    def _describe(self, monitor: Monitor, dtype: str) -> pb.EngineDescription:
        store = monitor.store.worker if monitor.store else None
        description = pb.EngineDescription(
            block_tokens=store.layout.block_tokens if store else monitor.health.block_tokens,  # Its only prefix cache.
            max_tokens=int(min(monitor.max_context_tokens, monitor.health.num_blocks * monitor.health.block_tokens)),
            vocab_size=monitor.health.vocab_size,
            num_dp_ranks=1,
            details={"dtype": dtype},
        )
        for record in self._backend.registry.records.values():
            if record.is_ready and can_hand_off(Pair(monitor.instance, record.instance)):
                description.partners.append(record.instance.label)
        return description

    async def _compare(self, pair: Pair, prompt: Sequence[int], namespace: Namespace, response: pb.AuditPromptResponse) -> None:
        clock = self._backend.clock
        body = {"model": pair.model, "prompt": list(prompt), "max_tokens": 1, "temperature": 0, "logprobs": NUM_LOGPROBS}
        started = clock.now()
        served, report = await self._hand_off(pair, {**body, "cache_salt": namespace})
        response.seconds = clock.now() - started
        if report is None:
            response.reason = "the request ended without a hand-off"
            return
        _record_handoff(response, pair.decode, report)
        recomputed = await self._recompute(pair.prefill, body)
        response.max_error = measure_difference(served, recomputed)
        if response.max_error <= MAX_DIFFERENCE:
            response.outcome = Outcome.RIGHT
            return
        response.outcome = Outcome.WRONG
        response.reason = (
            f"after a prompt of {len(prompt)} tokens, the log probabilities of {pair.decode.label} differ by "
            f"{response.max_error:.2g} from a recomputation on {pair.prefill.label}; the limit is {MAX_DIFFERENCE}"
        )

    async def _hand_off(self, pair: Pair, body: Mapping[str, Any]) -> tuple[dict[str, float], HandoffReport | None]:
        now = self._backend.clock.now()
        call = Call(_PATH, _HEADERS, body, 0, audit=Mark("", {}, only=pair))
        request = _CheckRequest("verify", call, self._backend, now, now + CALL_SECONDS, CALL_SECONDS)
        output = b"".join([piece async for piece in request.run.pieces()])
        return _read_logprobs(output), request.run.handoff_report

    async def _recompute(self, instance: Instance, body: Mapping[str, Any]) -> dict[str, float]:
        """Send a request without an order, which the instance computes from its tokens alone."""
        client = self._backend.monitors[instance.name].client
        async with running_timeout(CALL_SECONDS):
            status, output = await client.fetch(_PATH, _HEADERS, write(body))
        if status != 200:
            raise InvalidRequestError("the recomputation was refused", why=quote_response(_PATH, status, output))
        return _read_logprobs(output)


def _read_logprobs(response: bytes) -> dict[str, float]:
    return dict(parse(response)["choices"][0]["logprobs"]["top_logprobs"][0])


def _validate(request: pb.AuditPromptRequest, instances: Sequence[Instance]) -> None:
    for field, _ in request.ListFields():
        if field.name not in _SUPPORTED_FIELDS:
            raise InvalidRequestError(f"{field.name}: needs vLLM or SGLang instances", field=field.name)
    validate_abort(request)
    if any(each.dp_rank for each in request.instances):
        raise InvalidRequestError("dp_rank: the reference engine has only rank 0", field="instances")
    if request.model not in ("", *instances[0].models):
        raise InvalidRequestError(f"model: {instances[0].label} does not serve {request.model!r}", field="model")
    is_pair = len(instances) == 2 and can_hand_off(Pair(*instances))
    if not (is_pair if request.token_ids else len(instances) == 1):
        what = "instances: name a prefill instance and a compatible decode instance, or exactly one to describe it"
        raise InvalidRequestError(what, field="instances")


def _record_handoff(response: pb.AuditPromptResponse, decode: Instance, report: HandoffReport) -> None:
    response.path = report.path.value
    response.bytes = report.bytes
    response.transfer_seconds = report.transfer_seconds
    response.added_seconds = report.tail_seconds
    response.origins.add(instance=decode.label, source="hand-off", num_loaded_tokens=report.tokens)
