"""Serves AuditPrompt, on which ``kvferry verify`` runs."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import sys
from dataclasses import asdict
from typing import Any

from kvferry.common.protocol.audits import Action
from kvferry.common.protocol.sketches import Outcome
from kvferry.common.redact import redact
from kvferry.errors import InvalidRequestError, KvferryError, NotFoundError, NoWorkersError
from kvferry.proto import admin_pb2 as pb
from kvferry.router.api.tenants import Tenant
from kvferry.router.audit.auditor import Audit, Auditor, Served
from kvferry.router.audit.engines import CALL_SECONDS, Target, build_body
from kvferry.router.backends.proxy.backend import ProxyBackend
from kvferry.router.backends.proxy.request import Call, ProxyRequest
from kvferry.router.backends.sglang.backend import SglangBackend
from kvferry.router.backends.sglang.request import SglangRequest
from kvferry.router.backends.vllm.backend import VllmBackend
from kvferry.router.backends.vllm.request import VllmRequest
from kvferry.router.fleet.instances import Pair

__all__ = ["audit_prompt"]


async def audit_prompt(auditor: Auditor, request: pb.AuditPromptRequest) -> pb.AuditPromptResponse:
    """Raises InvalidRequestError or NotFoundError. A failure of an instance makes the outcome "untested" instead."""
    targets = [_find_target(auditor, each, request.model) for each in request.instances]
    _validate(request, targets)
    tenant, response = Tenant.parse((), request.tenant, None), pb.AuditPromptResponse(outcome=Outcome.UNTESTED)
    audit, action = Audit(tenant.name), Action.RELOAD if request.skip_engine_cache else Action.SKETCH
    try:
        auditor.require_key()
        if not request.token_ids:
            response.engine.CopyFrom(await _describe(auditor, targets[0]))
            return response
        if len(targets) == 1:
            id_ = await targets[0].run(action, request.token_ids, tenant.vllm_salt)
            audit.served = [Served(targets[0], await targets[0].collect(id_))]
        else:
            audit.served = await _dispatch(auditor, request, targets, action, tenant.vllm_salt, response)
    except KvferryError as error:
        response.reason = redact(f"{error.what}: {error.why}".removesuffix(": "))
        return response
    if request.abort_after_seconds:
        response.reason = "the request was aborted"
        return response
    # Stored KV can be wrong for the instance that loads it, and yet suit the decode instance, whose weights have written it.
    await auditor.check(audit, judges_prefill=request.skip_engine_cache)
    _fill_response(response, audit)
    return response


def _find_target(auditor: Auditor, wanted: pb.AuditedInstance, model: str) -> Target:
    monitors = [each for backend in auditor.backends for each in backend.monitors.values() if _is_listed(backend, each)]
    if (monitor := next((each for each in monitors if each.instance.label == wanted.name), None)) is None:
        raise NotFoundError(f"there is no vLLM or SGLang instance {wanted.name!r} with an API server", field="instances")
    if wanted.dp_rank >= len(monitor.rank_loads):
        raise InvalidRequestError(f"dp_rank: {wanted.name} has no rank {wanted.dp_rank}", field="instances")
    return auditor.create_target(monitor, wanted.dp_rank, model or monitor.instance.models[0])


def _is_listed(backend: ProxyBackend[Any], monitor: Any) -> bool:
    return monitor.client.name in backend.cluster.registry.records


def _validate(request: pb.AuditPromptRequest, targets: list[Target]) -> None:
    instances = [each.monitor.instance for each in targets]
    if len(targets) > 2 or not (request.token_ids or len(targets) == 1):
        raise InvalidRequestError("instances: name at most two, or exactly one to describe it", field="instances")
    if not 0 <= request.abort_after_seconds <= CALL_SECONDS or (request.abort_after_seconds and len(targets) == 1):
        what = f"abort_after_seconds: must be at most {CALL_SECONDS:.0f}, and needs a pair"
        raise InvalidRequestError(what, field="abort_after_seconds")
    if len(targets) == 1 and request.token_ids and targets[0].is_sglang and not instances[0].role.prefills:
        raise InvalidRequestError("instances: an SGLang decode instance cannot serve a prompt alone", field="instances")
    if len(targets) == 2 and not _can_hand_off(Pair(*instances)):
        raise InvalidRequestError("instances: must be a prefill instance and a compatible decode instance", field="instances")


def _can_hand_off(pair: Pair) -> bool:
    ours, theirs = pair.prefill.kv_format, pair.decode.kv_format
    has_roles = pair.prefill.role.prefills and pair.decode.role.decodes and not pair.is_aggregated
    return has_roles and pair.model in pair.prefill.models and ours.engine == theirs.engine and not ours.find_mismatch(theirs)


async def _describe(auditor: Auditor, target: Target) -> pb.EngineDescription:
    engine, instance = (await target.collect(secrets.token_hex(16))).engine, target.monitor.instance
    records = auditor.find_backend(instance.name).cluster.registry.records.values()
    partners = [each.instance.label for each in records if each.is_ready and _can_hand_off(Pair(instance, each.instance))]
    return pb.EngineDescription(**asdict(engine), num_dp_ranks=len(target.monitor.rank_loads), partners=partners)


async def _dispatch(
    auditor: Auditor,
    wanted: pb.AuditPromptRequest,
    targets: list[Target],
    action: Action,
    salt: str,
    response: pb.AuditPromptResponse,
) -> list[Served]:
    """Run the prompt as a client's request would run, record its timing, and return its sketches."""
    instances = [each.monitor.instance for each in targets]
    ranks = {each.monitor.instance.name: each.rank for each in targets if each.rank is not None}
    mark, model = auditor.create_mark(action, Pair(*instances) if targets else None, ranks), wanted.model
    backend = auditor.find_backend(instances[0].name) if targets else _find_serving(auditor, model)
    key = next(iter(backend.monitors.values())).client.key
    headers, body = {"content-type": "application/json", **key.get_headers()}, build_body(wanted.token_ids, model, salt, 2)
    call, now = Call("/v1/completions", headers, body, len(wanted.token_ids), audit=mark), backend.cluster.clock.now
    request: ProxyRequest[Any]
    if isinstance(backend, VllmBackend):
        request = VllmRequest(secrets.token_hex(12), call, backend, now(), now() + CALL_SECONDS, CALL_SECONDS)
    else:
        assert isinstance(backend, SglangBackend)  # noqa: S101
        request = SglangRequest(secrets.token_hex(12), call, backend, now(), now() + CALL_SECONDS, CALL_SECONDS)
    started = now()
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(wanted.abort_after_seconds or None), contextlib.aclosing(request.run.pieces()) as outputs:
            async for _ in outputs:
                pass
    response.seconds = now() - started
    served = await auditor.collect(request, mark)
    if report := request.run.report:
        response.path, response.bytes = report.path.value, report.bytes
        response.transfer_seconds, response.added_seconds = report.transfer_seconds, report.tail_seconds
    elif served:
        response.added_seconds = served[-1].sketch.wait_seconds
    return served


def _find_serving(auditor: Auditor, model: str) -> ProxyBackend[Any]:
    for backend in auditor.backends:
        if backend.monitors and backend.cluster.registry.serves(backend.resolve_model(model), backend.engine):
            return backend
    raise NoWorkersError("no vLLM or SGLang decode instance serves the model")


def _fill_response(response: pb.AuditPromptResponse, audit: Audit) -> None:
    response.outcome, response.reason = audit.verdict.outcome, redact(str(audit.finding or audit.verdict.reason))
    response.max_error = min(audit.verdict.max_error, sys.float_info.max)
    for each in audit.served:
        counts = {"num_cached_tokens": each.sketch.num_cached, "num_loaded_tokens": each.sketch.num_loaded}
        response.origins.add(instance=each.target.name, source=each.sketch.source, **counts)
    if finding := audit.finding:
        page, part = finding.page, finding.page.part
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
