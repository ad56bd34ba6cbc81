"""Renders the cluster state as JSON for ``/ready`` and ``/admin/state.json``."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import asdict
from functools import lru_cache
from typing import Any

import msgspec

from kvferry.common.metrics import Metrics
from kvferry.common.redact import redact
from kvferry.common.values import format_count
from kvferry.errors import KvferryError
from kvferry.handoff import HandoffRecord
from kvferry.node import Holding, NodeInfo, NodeState, NodeStatus, WorkerInfo
from kvferry.router.admin.directory_health import list_directory_warnings
from kvferry.router.admin.features import list_feature_warnings
from kvferry.router.admin.health import describe_rejected_key, list_node_warnings
from kvferry.router.admin.watch import Answer
from kvferry.router.admission.pressure import Work
from kvferry.router.fleet.coverage import assess_models, explain_pause, list_gaps
from kvferry.router.fleet.records import Incompatible, PairState, PairStatus, Record
from kvferry.router.fleet.refusals import explain_with_refusal
from kvferry.router.fleet.registry import Registry
from kvferry.types import PoolCounts, Role, request_of

_MAX_HANDOFFS = 40
_redact_url = lru_cache(maxsize=4096)(redact)


def readiness(members: Registry, directory_error: KvferryError | None, others: Work | None = None) -> dict[str, Any]:
    """Return the body of ``/ready``. ``ready`` means that requests are served, and ``whole`` that nothing is degraded."""
    statuses = members.statuses()
    incompatible = members.incompatible()
    why = _explain_degradation(members, statuses, incompatible)
    errors = {status.pair.decode.name: status.error for status in statuses if status.pair.is_aggregated}
    records = members.records.items()
    node_warnings = [warning for node in members.nodes() for warning in list_node_warnings(node)]
    node_warnings += members.name_clashes.warnings
    node_warnings += list_directory_warnings(members.nodes())
    return {
        "ready": members.is_ready(),
        "whole": why is None,
        "directory_only": members.is_directory_only(),
        "why": why and explain_with_refusal(members.nodes(), why),
        "models": {
            model: {"prefill": each.num_prefill, "decode": each.num_decode, "why": each.why or explain_pause(members, model)}
            for model, each in assess_models(members).items()
        },
        "warnings": node_warnings + members.stalled_links.list_warnings() + list_feature_warnings(members.records.values()),
        "prefill": {name: record.is_ready for name, record in records if record.instance.role.prefills},
        "decode": {name: record.is_ready for name, record in records if record.instance.role.decodes},
        "instances": [_instance(record, errors.get(name), _count_sent(others, name)) for name, record in records],
        "pairs": [_pair(status) for status in statuses if not status.pair.is_aggregated],
        "incompatible": [
            {"prefill": each.prefill.name, "decode": each.decode.name, "error": str(each.error)} for each in incompatible
        ],
        "directory_error": _text(directory_error),
    }


def explain_readiness(registry: Registry) -> str | None:
    """Return the ``why`` of ``/ready``."""
    return _explain_degradation(registry, registry.statuses(), registry.incompatible())


def is_whole(registry: Registry) -> bool:
    """Return whether nothing is degraded, which includes a router that only observes KV stores."""
    return registry.is_directory_only() or explain_readiness(registry) is None


def state(
    registry: Registry,
    answers: Sequence[Answer],
    requests_running: int,
    directory_error: KvferryError | None,
    others: Work | None = None,
) -> dict[str, Any]:
    """Return the body of ``/admin/state.json``."""
    body = readiness(registry, directory_error, others)
    mismatched, paired = ({row[side] for row in body[key] for side in ("prefill", "decode")} for key in ("incompatible", "pairs"))
    unpaired = mismatched - paired
    nodes = []
    for answer in sorted(answers, key=_sort_key):
        name = _get_instance_name(answer.node)
        health = "ready" if _is_ready(registry, answer.node) else "incompatible" if name in unpaired else "not ready"
        nodes.append(_node(answer, health, registry.get_load(name) + _count_sent(others, name)))
    return {"requests_running": requests_running, "nodes": nodes, "handoffs": _handoffs(each.status for each in answers), **body}


def count_nodes(registry: Registry, metrics: Metrics) -> None:
    """Set the gauge that counts daemons and statically configured instances by role and readiness."""
    rows = []
    for node in registry.nodes():
        if worker := _get_worker(node):
            rows.append((worker.role.value, _is_ready(registry, node)))
        elif not node.sidecar:  # The pools of an engine's further ranks have no state of their own.
            rows.append(("none", False))
    rows += [(each.instance.role.value, each.is_ready) for each in registry.records.values() if each.instance.node is None]
    metrics.gauge("nodes").clear()
    for (role, is_ready), count in Counter(rows).items():
        metrics.gauge("nodes").labels(role, "ready" if is_ready else "not_ready").set(count)


def _get_worker(node: NodeInfo) -> WorkerInfo | None:
    return node.engine.worker if node.engine else node.worker


def _get_instance_name(node: NodeInfo) -> str:
    return _redact_url(node.engine.url) if node.engine and node.engine.url else str(node.address)


def _is_ready(registry: Registry, node: NodeInfo) -> bool:
    if node.engine and not node.engine.url:  # All that can be known is that it is attached.
        return True
    record = registry.records.get(_get_instance_name(node))
    return record.is_ready if record else node.worker is not None and node.worker.role is Role.STORE


def _explain_degradation(registry: Registry, statuses: Sequence[PairStatus], incompatible: Sequence[Incompatible]) -> str | None:
    if registry.is_directory_only():
        return "this router only hosts the directory for KV stores: no requests go through it"
    problems = [each.error for each in incompatible]
    problems += [each.error for each in statuses if each.error]
    if problems:
        return f"degraded: {problems[0]}"
    if stalls := registry.stalled_links.list_warnings():
        return f"degraded: {stalls[0]}"
    if rejecting := next((record for record in registry.records.values() if record.rejects_key), None):
        return f"degraded: {describe_rejected_key(rejecting)}"
    for record in registry.records.values():
        if cause := registry.outdated.get(record.instance.name):
            return f"degraded: {record.instance.label} gets no requests: {redact(cause)}"
    if paused := [record.instance.label for record in registry.records.values() if record.is_paused]:
        return f"paused: {', '.join(paused)}"
    if num_new := sum(each.state is PairState.NEW for each in statuses):
        return f"waiting for the first health check of {format_count(num_new, 'instance')}"
    gaps = "; ".join(list_gaps(registry))
    if registry.is_ready():
        return gaps or None
    starting = ", ".join(node.address.node for node in registry.find_starting_nodes())
    if starting:
        return f"no worker has attached to {starting} yet"
    if not registry.records:
        return "no instance is registered: start an engine whose sidecar uses this router's directory, and wait for it to load"
    return gaps or "no pair is healthy"


def _count_sent(others: Work | None, name: str) -> int:
    return others.get_sent(name).num_requests if others else 0


def _instance(record: Record, error: KvferryError | None, num_from_others: int) -> dict[str, Any]:
    return {
        "name": record.instance.name,
        "node": record.instance.label if record.instance.node else None,
        "role": record.instance.role.value,
        "models": [model for model in record.instance.models if model],
        "state": "ready" if record.is_ready else "not ready",
        "requests": record.load - record.num_mirrored + num_from_others,
        "error": _text(error),
        "features_off": msgspec.to_builtins(record.features_off),
    }


def _sort_key(answer: Answer) -> tuple[int, str]:
    """Order nodes in the direction of the KV flow, prefill first."""
    role = worker.role if (worker := _get_worker(answer.node)) else None
    return ((Role.PREFILL, Role.BOTH, Role.DECODE, Role.STORE, None).index(role), answer.node.address.node)


def _node(answer: Answer, health: str, load: int) -> dict[str, Any]:
    node = answer.node
    status = answer.status if isinstance(answer.status, NodeStatus) else None
    # A newly attached worker appears in the daemon's status before it appears in the directory.
    worker = (status.info.worker if status else None) or _get_worker(node)
    return {
        "node": node.address.node,
        "incarnation": node.address.incarnation,
        "control": node.control,
        "sidecar": node.sidecar or node.address.node,
        "state": _state(answer, worker, health),
        "error": None if status else _text(answer.status),
        "requests": load,
        "worker": _worker(worker) if worker else None,
        "pool": _pool(status.pool) if status else None,
        "disk": asdict(status.disk) if status and status.disk else None,
        "objects": asdict(status.objects) if status and status.objects else None,
        "refusals": [
            {"port": each.port.value, "reason": each.reason, "count": each.count} for each in (status.refusals if status else ())
        ],
        "reads": [
            {"outcome": each.outcome, "path": each.path and each.path.value, "reads": each.reads, "blocks": each.blocks}
            for each in (status.reads if status else ())
        ],
        "rails": [asdict(each) for each in (status.rails if status else ())],
        "holdings": [_holding(holding) for holding in status.holdings] if status else [],
    }


def _state(answer: Answer, worker: WorkerInfo | None, health: str) -> str:
    """Return the node's ``state`` field, which is ``health`` for a reachable node that has a worker and is not draining."""
    if not isinstance(answer.status, NodeStatus):
        return "no answer"
    if answer.node.draining or answer.status.info.draining:
        return NodeState.DRAINING.value
    if worker is None:  # Engines that allocate their own blocks, such as vLLM, are not announced as workers.
        return "hands over" if answer.status.pool.total else "no worker"
    return health


def _worker(worker: WorkerInfo) -> dict[str, Any]:
    layout = worker.layout
    return {
        "role": worker.role.value,
        "model": worker.model,
        "fingerprint": worker.fingerprint.digest(),
        "target": worker.target,
        "context": worker.context,
        "dtype": layout.dtype.value,
        "block_tokens": layout.block_tokens,
        "block_bytes": layout.block_bytes,
    }


def _pool(pool: PoolCounts) -> dict[str, int]:
    return {
        "total": pool.total,
        "free": pool.free,
        "cached": pool.cached,
        "owned": pool.owned,
        "leased": pool.leased,
        "quarantined": pool.quarantined,
    }


def _holding(holding: Holding) -> dict[str, Any]:
    return {
        "owner": holding.owner,
        "request": request_of(holding.owner),
        "stage": holding.stage and holding.stage.value,
        "blocks": holding.blocks,
        "ranges": [{"first": each.first, "blocks": each.blocks, "state": each.state.value} for each in holding.ranges],
        "held_seconds": holding.held_seconds,
        "remaining_seconds": holding.remaining_seconds,
        "grant": holding.grant and str(holding.grant),  # JavaScript would round a 64-bit number.
        "peer": str(holding.peer or holding.source) or None,
        "cause": redact(holding.cause) or None,
    }


def _pair(status: PairStatus) -> dict[str, Any]:
    return {
        "prefill": status.pair.prefill.name,
        "decode": status.pair.decode.name,
        "model": status.pair.model,
        "state": status.state.value,
        "path": None,
        "probe_bytes": None,
        "error": _text(status.error),
    }


def _handoffs(statuses: Iterable[NodeStatus | KvferryError]) -> list[dict[str, Any]]:
    records = [record for status in statuses if isinstance(status, NodeStatus) for record in status.handoffs]
    return [_handoff(record) for record in sorted(records, key=lambda record: record.age_seconds)[:_MAX_HANDOFFS]]


def _handoff(record: HandoffRecord) -> dict[str, Any]:
    report = record.report
    return {
        "request": report.request,
        "probe": False,
        "source": str(report.source),
        "target": str(report.target),
        "path": report.path.value,
        "tokens": report.tokens,
        "bytes": report.bytes,
        "pages": report.pages,
        "transfer_seconds": report.transfer_seconds,
        "gigabytes_per_second": report.gigabytes_per_second,
        "outcome": "cancelled" if record.is_cancelled else record.outcome.value,
        "error": _text(record.error),
        "age_seconds": record.age_seconds,
    }


def _text(error: KvferryError | NodeStatus | None) -> str | None:
    return redact(str(error)) if isinstance(error, KvferryError) else None
