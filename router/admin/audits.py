"""Serves AuditPrompt, on which ``kvferry verify`` runs."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import sys
from dataclasses import asdict
from typing import Any

from kvferry.common.protocol.audits import Action
from kvferry.common.protocol.sketches import Outcome, combine_verdicts
from kvferry.common.redact import redact
from kvferry.errors import InvalidRequestError, KvferryError, NotFoundError, NoWorkersError
from kvferry.proto import admin_pb2 as pb
from kvferry.proto.codec.coverage import encode_coverage
from kvferry.router.api.tenants import Tenant
from kvferry.router.audit.auditor import Audit, Auditor, Served, estimate_handoff_seconds
from kvferry.router.audit.engines import CALL_SECONDS, Target, build_body
from kvferry.router.audit.prompts import NoTokenIdsError, Rehearsal, build_pair, create_request, name_ranks
from kvferry.router.backends.proxy.backend import ProxyBackend
from kvferry.router.fleet.instances import Pair
from kvferry.router.payloads.bodies import parse

_INTERRUPTIONS = {"move": Rehearsal.move, "failover": Rehearsal.fail_over}
_NUM_OUTPUT_TOKENS = 2  # A request for one would need no decode instance.


async def audit_prompt(auditor: Auditor, request: pb.AuditPromptRequest) -> pb.AuditPromptResponse:
    """Raises InvalidRequestError or NotFoundError. A failure of an instance makes the outcome "untested" instead."""
    call = _Call(auditor, request)
    try:
        auditor.require_key()
        await call.run()
    except KvferryError as error:
        call.response.reason = redact(f"{error.what}: {error.why}".removesuffix(": "))
        call.response.is_unsupported = isinstance(error, NoTokenIdsError)
    return call.response


class _Call:
    """One call. It leaves no state in the router, because the caller's next call may reach another."""

    def __init__(self, auditor: Auditor, request: pb.AuditPromptRequest) -> None:
        self.response = pb.AuditPromptResponse(outcome=Outcome.UNTESTED)
        if request.report_coverage:
            self.response.coverage.SetInParent()
        self._auditor = auditor
        self._request = request
        self._targets = [_find_target(auditor, each, request.model) for each in request.instances]
        self._writer = _find_target(auditor, request.writer.instance, request.model) if request.HasField("writer") else None
        self._destination = _find_target(auditor, request.destination, request.model) if request.HasField("destination") else None
        _validate(request, self._targets)
        _validate_interruption(request, self._targets, self._destination)
        self._tenant = Tenant.parse((), request.tenant, None)
        self._action = Action.RELOAD if request.skip_engine_cache else Action.SKETCH

    async def run(self) -> None:
        request = self._request
        if not request.token_ids:
            self.response.engine.CopyFrom(await _describe(self._auditor, self._targets[0]))
        elif request.keep_sketch:
            self.response.kept.CopyFrom(pb.KeptSketch(instance=request.instances[0], id=await self._serve_alone()))
            self.response.reason = "the sketch was kept"
        elif request.abort_after_seconds:
            await self._serve_on_pair(self._build_body())
            self.response.reason = "the request was aborted"
        else:
            await self._audit()

    async def _audit(self) -> None:
        request = self._request
        audit = Audit(self._tenant.name, wants_second_opinion=True)
        if self._writer:
            written = await self._writer.collect(request.writer.id)
            if written.obstacle:
                raise NotFoundError("the stored KV has no source to be compared with", why=written.obstacle)
            audit.earlier.append(written)
        if self._destination:
            rehearsal = Rehearsal(self._auditor, self._targets, self._destination, self._build_body())
            try:
                audit.served = await _INTERRUPTIONS[request.interruption](rehearsal)
            finally:
                # Resuming may have stored the KV of the output. The caller needs its tokens to evict that.
                self.response.output_token_ids.extend(rehearsal.list_output())
            audit.reference = self._targets[0] if self._destination.is_sglang else None
        elif len(self._targets) == 1:
            sketch = await self._targets[0].collect(await self._serve_alone())
            audit.served = [Served(self._targets[0], sketch)]
        else:
            audit.served = await self._serve_on_pair(self._build_body())
        # Stored KV can be wrong for the instance that loads it, and yet suit the decode instance, whose weights have written it.
        await self._auditor.check(audit, judges_prefill=request.skip_engine_cache)
        if request.next_turn_token_ids and audit.verdict.outcome is Outcome.RIGHT:
            audit = await self._audit_next_turn(audit)
        _fill_response(self.response, audit)
        if request.report_coverage:
            self.response.coverage.CopyFrom(encode_coverage(audit.verdict))

    async def _audit_next_turn(self, first: Audit) -> Audit:
        """Either instance of the ``first`` turn may have stored KV that the next one loads."""
        request = self._request
        if not self.response.output_token_ids:
            raise NoTokenIdsError("the decode instance returns no token IDs")
        tokens = (*request.token_ids, *self.response.output_token_ids, *request.next_turn_token_ids)
        served = await self._serve_on_pair(build_body(tokens, request.model, self._tenant.vllm_salt, _NUM_OUTPUT_TOKENS))
        audit = Audit(self._tenant.name, served, earlier=[each.sketch for each in first.served])
        # A decode instance that has kept the first turn receives none of what the prefill instance has reused.
        await self._auditor.check(audit, judges_prefill=True)
        audit.verdict = combine_verdicts([audit.verdict, first.verdict])
        return audit

    def _build_body(self) -> dict[str, Any]:
        request = self._request
        max_tokens = request.max_output_tokens or _NUM_OUTPUT_TOKENS
        body = build_body(request.token_ids, request.model, self._tenant.vllm_salt, max_tokens)
        if request.max_output_tokens:
            body["return_token_ids"] = True
        return body

    async def _serve_alone(self) -> str:
        return await self._targets[0].run(self._action, self._request.token_ids, self._tenant.vllm_salt)

    async def _serve_on_pair(self, body: dict[str, Any]) -> list[Served]:
        """Run the prompt as a client's request would run, record its timing and output, and return its sketches."""
        auditor = self._auditor
        response = self.response
        pair = build_pair(*self._targets) if self._targets else None
        mark = auditor.create_mark(self._action, pair, name_ranks(*self._targets))
        backend = auditor.find_backend(pair.prefill.name) if pair else _find_serving(auditor, self._request.model)
        request = create_request(backend, body, mark)
        started = backend.clock.now()
        max_seconds = self._request.abort_after_seconds or None
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(max_seconds), contextlib.aclosing(request.run.pieces()) as outputs:
                answer = b"".join([each async for each in outputs])
            if "return_token_ids" in body:
                response.output_token_ids.extend(_read_output(answer))
        response.seconds = backend.clock.now() - started
        served = await auditor.collect(request, mark)
        if report := request.run.stats.report:
            response.path = report.path.value
            response.bytes = report.bytes
            response.transfer_seconds = report.transfer_seconds
            response.added_seconds = report.tail_seconds
        elif served:
            response.added_seconds = estimate_handoff_seconds(served)
        return served


def _read_output(body: bytes) -> list[int]:
    try:
        return [int(token) for token in parse(body)["choices"][0]["token_ids"]]
    except (ValueError, LookupError, TypeError):
        return []


def _find_target(auditor: Auditor, wanted: pb.AuditedInstance, model: str) -> Target:
    monitors = [each for backend in auditor.backends for each in backend.monitors.values() if _is_listed(backend, each)]
    if (monitor := next((each for each in monitors if each.instance.label == wanted.name), None)) is None:
        raise NotFoundError(f"there is no vLLM or SGLang instance {wanted.name!r} with an API server", field="instances")
    if wanted.dp_rank >= len(monitor.rank_loads):
        raise InvalidRequestError(f"dp_rank: {wanted.name} has no rank {wanted.dp_rank}", field="instances")
    return auditor.create_target(monitor, wanted.dp_rank, model or monitor.instance.models[0])


def _is_listed(backend: ProxyBackend[Any], monitor: Any) -> bool:
    return monitor.client.name in backend.registry.records


def _validate(request: pb.AuditPromptRequest, targets: list[Target]) -> None:
    instances = [each.monitor.instance for each in targets]
    if len(targets) > 2 or not (request.token_ids or len(targets) == 1):
        raise InvalidRequestError("instances: name at most two, or exactly one to describe it", field="instances")
    validate_abort(request)
    if len(targets) == 1 and request.token_ids and targets[0].is_sglang and not instances[0].role.prefills:
        raise InvalidRequestError("instances: an SGLang decode instance cannot serve a prompt alone", field="instances")
    if len(targets) == 2 and not (can_hand_off(Pair(*instances)) or _is_served_alone(Pair(*instances))):
        raise InvalidRequestError("instances: must be a prefill instance and a compatible decode instance", field="instances")
    if request.keep_sketch and len(targets) != 1:
        raise InvalidRequestError("keep_sketch: needs exactly one instance", field="keep_sketch")
    if request.max_output_tokens and (len(targets) == 1 or request.max_output_tokens < _NUM_OUTPUT_TOKENS):
        what = f"max_output_tokens: must be at least {_NUM_OUTPUT_TOKENS}, and needs a pair"
        raise InvalidRequestError(what, field="max_output_tokens")
    if request.next_turn_token_ids and (request.interruption or not request.max_output_tokens):
        what = "next_turn_token_ids: needs max_output_tokens, and allows no interruption"
        raise InvalidRequestError(what, field="next_turn_token_ids")


def validate_abort(request: pb.AuditPromptRequest) -> None:
    if not 0 <= request.abort_after_seconds <= CALL_SECONDS or (request.abort_after_seconds and len(request.instances) == 1):
        what = f"abort_after_seconds: must be at most {CALL_SECONDS:.0f}, and needs a pair"
        raise InvalidRequestError(what, field="abort_after_seconds")


def _validate_interruption(request: pb.AuditPromptRequest, targets: list[Target], destination: Target | None) -> None:
    if not request.interruption and destination is None:
        return
    if request.interruption not in _INTERRUPTIONS:
        raise InvalidRequestError('interruption: must be "move" or "failover"', field="interruption")
    if destination is None or len(targets) != 2 or not request.max_output_tokens:
        raise InvalidRequestError("interruption: needs a pair, a destination and max_output_tokens", field="interruption")
    pair = build_pair(targets[0], destination)
    is_within_pool = pair.prefill.serves_alone and pair.decode.serves_alone and pair.model in pair.prefill.models
    if not (can_hand_off(pair) or is_within_pool or (pair.is_aggregated and pair.decode.role.decodes)):
        raise InvalidRequestError("destination: must be a compatible decode instance", field="destination")
    if request.interruption == "move" and destination.monitor is targets[1].monitor:
        raise InvalidRequestError("destination: a move needs another decode instance", field="destination")


def _is_served_alone(pair: Pair) -> bool:
    """A plain SGLang server is named twice to run a prompt as a client's request would run."""
    return pair.is_aggregated and pair.decode.serves_alone


def can_hand_off(pair: Pair) -> bool:
    ours = pair.prefill.kv_format
    theirs = pair.decode.kv_format
    has_roles = pair.prefill.role.prefills and pair.decode.role.decodes and not pair.is_aggregated
    if pair.prefill.serves_alone or pair.decode.serves_alone:
        return False
    return has_roles and pair.model in pair.prefill.models and ours.engine == theirs.engine and not ours.find_mismatch(theirs)


async def _describe(auditor: Auditor, target: Target) -> pb.EngineDescription:
    engine = (await target.collect(secrets.token_hex(16))).engine
    instance = target.monitor.instance
    backend = auditor.find_backend(instance.name)
    description = pb.EngineDescription(**asdict(engine), num_dp_ranks=len(target.monitor.rank_loads))
    for record in backend.registry.records.values():
        if record.is_ready and can_hand_off(Pair(instance, record.instance)):
            description.partners.append(record.instance.label)
        for each in record.features_off if record.instance.name == instance.name else ():
            description.features_off.add(feature=each.feature, reason=each.reason, expected=each.expected)
    description.has_trails = instance.can_resume
    description.audits_resumed = instance.can_prove
    if not backend.max_failovers:
        description.resume_obstacle = "the router has --max-failovers 0"
    return description


def _find_serving(auditor: Auditor, model: str) -> ProxyBackend[Any]:
    for backend in auditor.backends:
        if backend.monitors and backend.registry.serves(backend.resolve_model(model), backend.engine):
            return backend
    raise NoWorkersError("no vLLM or SGLang decode instance serves the model")


def _fill_response(response: pb.AuditPromptResponse, audit: Audit) -> None:
    response.outcome = audit.verdict.outcome
    response.reason = redact(str(audit.finding or audit.verdict.reason))
    response.max_error = min(audit.verdict.max_error, sys.float_info.max)
    for each in audit.served:
        counts = {"num_cached_tokens": each.sketch.num_cached, "num_loaded_tokens": each.sketch.num_loaded}
        response.origins.add(instance=each.target.name, source=each.sketch.source, **counts)
    if finding := audit.finding:
        page = finding.page
        part = finding.page.part
        response.finding.CopyFrom(
            pb.AuditFinding(
                instance=finding.served.target.name,
                rank=part.rank,
                layer=part.layer,
                tensor=part.tensor,
                block=page.block,
                head=page.head,
                source=finding.source,
                num_wrong_pages=finding.num_wrong,
            )
        )
