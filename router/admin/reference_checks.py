"""Serves AuditPrompt for the reference engine, by comparing outputs instead of KV.

The decode instance's first step reads all the KV that was handed off. The prefill instance then computes the same step from the
tokens alone, and the log probabilities of both must agree.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import Sequence

from kvferry.clock import Clock
from kvferry.common.protocol.generation import SamplingParams, Token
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
from kvferry.router.backends.reference.backend import ReferenceBackend
from kvferry.router.backends.reference.jobs import Job
from kvferry.router.backends.reference.tokenizer import Tokenizers
from kvferry.router.fleet.instances import REFERENCE, Instance, Pair
from kvferry.router.fleet.registry import Registry
from kvferry.types import PROBE_PREFIX

_SUPPORTED_FIELDS = ("instances", "token_ids", "model", "tenant", "abort_after_seconds", "report_coverage")
_MIN_DTYPE_BYTES = 4


class ReferenceChecks:
    """Keeps no state between calls."""

    def __init__(self, backend: ReferenceBackend, tokenizers: Tokenizers, *, clock: Clock, registry: Registry) -> None:
        self._backend = backend
        self._tokenizers = tokenizers
        self._clock = clock
        self._registry = registry

    def serves(self, request: pb.AuditPromptRequest) -> bool:
        """Return whether the request names instances, and all of them run the reference engine."""
        names = {each.name for each in request.instances}
        return bool(names) and names <= self._list_instances().keys()

    async def check(self, request: pb.AuditPromptRequest) -> pb.AuditPromptResponse:
        """Raises InvalidRequestError. A failure of an instance makes the outcome "untested" instead."""
        known = self._list_instances()
        instances = [known[each.name] for each in request.instances]
        _validate(request, instances)
        tenant = Tenant.parse((), request.tenant, None)
        response = pb.AuditPromptResponse(outcome=Outcome.UNTESTED)
        if request.report_coverage:
            response.coverage.not_compared.append("the KV itself")
        dtype = instances[0].worker.layout.dtype
        if dtype.itemsize < _MIN_DTYPE_BYTES:
            response.reason = f"rounding in {dtype.value} can hide wrong KV, so the reference engine needs --dtype float32"
            return response
        try:
            async with asyncio.timeout(request.abort_after_seconds or None):
                if request.token_ids:
                    await self._compare(Pair(*instances), request.token_ids, tenant.namespace, response)
                else:
                    response.engine.CopyFrom(await self._describe(instances[0]))
        except TimeoutError:
            response.reason = "the request was aborted"
        except KvferryError as error:
            response.reason = redact(f"{error.what}: {error.why}".removesuffix(": "))
        return response

    def _list_instances(self) -> dict[str, Instance]:
        instances = (record.instance for record in self._registry.records.values())
        return {each.label: each for each in instances if each.kv_format.engine == REFERENCE}

    async def _describe(self, instance: Instance) -> pb.EngineDescription:
        worker = instance.worker
        text = await self._tokenizers.of(worker)
        description = pb.EngineDescription(
            block_tokens=worker.layout.block_tokens,
            max_tokens=int(min(worker.context, Pair(instance, instance).max_tokens)),  # It may hand off to itself.
            vocab_size=text.tokens,
            num_dp_ranks=1,
            details={"dtype": worker.layout.dtype.value},
        )
        for record in self._registry.records.values():
            if record.is_ready and can_hand_off(Pair(instance, record.instance)):
                description.partners.append(record.instance.label)
        return description

    async def _compare(self, pair: Pair, prompt: Sequence[int], namespace: Namespace, response: pb.AuditPromptResponse) -> None:
        started = self._clock.now()
        output, report = await self._generate(pair, prompt, namespace, num_tokens=2)
        response.seconds = self._clock.now() - started
        if report is None or len(output) < 2:
            response.reason = "the request ended without a hand-off"
            return
        _record_handoff(response, pair.decode, report)
        first, served = output
        # A request for one token stays on the prefill instance, and nothing is cached in a new namespace.
        unused = Namespace(PROBE_PREFIX + secrets.token_hex(16))
        [recomputed], _ = await self._generate(pair, (*prompt, first.token_id), unused, num_tokens=1)
        if not (served.top and recomputed.top):
            response.reason = "the engine returns no log probabilities"
            return
        response.max_error = measure_difference(served, recomputed)
        if response.max_error <= MAX_DIFFERENCE:
            response.outcome = Outcome.RIGHT
            return
        response.outcome = Outcome.WRONG
        response.reason = (
            f"after a prompt of {len(prompt)} tokens, the log probabilities of {pair.decode.label} differ by "
            f"{response.max_error:.2g} from a recomputation on {pair.prefill.label}; the limit is {MAX_DIFFERENCE}"
        )

    async def _generate(
        self, pair: Pair, prompt: Sequence[int], namespace: Namespace, *, num_tokens: int
    ) -> tuple[list[Token], HandoffReport | None]:
        now = self._clock.now()
        # Sidecars keep no statistics of probes. The hand-off is not one, because they must treat it like a client's.
        prefix = PROBE_PREFIX if namespace.startswith(PROBE_PREFIX) else "verify-"
        job = Job(
            id=prefix + secrets.token_hex(8),
            model=pair.model,
            namespace=namespace,
            prompt=tuple(prompt),
            sampling=SamplingParams(max_tokens=num_tokens, ignore_eos=True, top_logprobs=NUM_LOGPROBS),
            stops=(),
            streams=False,
            arrived=now,
            deadline=now + CALL_SECONDS,
        )
        run = self._backend.create_run(job, only=pair)
        async with contextlib.aclosing(run.pieces()) as pieces:
            output = [piece.token async for piece in pieces]
        return output, run.stats.report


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
    layout = decode.worker.layout
    num_sent = min(report.tokens, report.bytes * layout.block_tokens // layout.block_bytes)
    response.origins.add(
        instance=decode.label, source="hand-off", num_cached_tokens=report.tokens - num_sent, num_loaded_tokens=num_sent
    )
