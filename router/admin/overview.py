"""Joins what sidecars report with what the router observes: instances, links and warnings."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

from kvferry.common.redact import redact
from kvferry.common.values import format_count
from kvferry.errors import KvferryError
from kvferry.handoff import HandoffRecord
from kvferry.proto import admin_pb2 as pb
from kvferry.router.admin.control.fleet import Member, list_pools
from kvferry.router.admin.control.usage import describe_member
from kvferry.router.admin.direct_savings import suggest_direct_path
from kvferry.router.admin.health import Health, describe_rejected_key, describe_state, get_severity, list_node_warnings
from kvferry.router.admin.views import explain_readiness, is_whole
from kvferry.router.admission.peers import Peers
from kvferry.router.admission.pressure import Work
from kvferry.router.fleet.coverage import assess_models, list_outdated_models
from kvferry.router.fleet.loading import Loading
from kvferry.router.fleet.registry import Registry
from kvferry.router.shared.state import SharedState

_MAX_LINKS = 256
_MEMBERS_PER_SLICE = 16
_MAX_WARNINGS = 100
# The request IDs of transfers between stores.
_COPY_PREFIXES = ("fetch-", "migration-", "pull-", "read-")


async def describe_members(members: Sequence[Member]) -> list[pb.Instance]:
    """Do the slow part of :func:`describe_instances`, which takes the result as ``described``, and let requests run meanwhile."""
    described = []
    for member in members:
        described.append(describe_member(member))
        if len(described) % _MEMBERS_PER_SLICE == 0:
            await asyncio.sleep(0)
    return described


def describe_instances(
    members: Sequence[Member],
    health: Mapping[str, Health],
    *,
    with_gone: bool,
    described: Sequence[pb.Instance] = (),
    others: Work | None = None,
) -> list[pb.Instance]:
    instances = list(described or map(describe_member, members))
    if with_gone:
        parts = {each.name for each in members if each.is_follower and not each.stores}  # They have nothing of their own to show.
        instances = [each for each in instances if each.name not in parts or each.state != "ready"]
        instances += [pb.Instance(name=name, state="ready") for name in sorted(health.keys() - {each.name for each in members})]
    for instance in instances:
        if (observed := health.get(instance.name)) is None:
            continue
        known = observed.record.instance
        instance.role = known.role.value
        instance.duty = duty.value if (duty := observed.record.duty) and observed.state == "ready" else ""
        instance.engine = known.kv_format.engine
        num_reported = others.get_sent(known.name).num_requests if others else 0
        num_unmirrored = num_reported - observed.record.num_mirrored
        instance.num_requests = observed.record.load + max(observed.record.backlog.decodes.num_foreign, num_unmirrored)
        instance.model = instance.model or known.models[0]
        instance.url = known.name
        for off in observed.record.features_off if observed.record.is_ready else ():
            instance.features_off.add(feature=off.feature, reason=off.reason, expected=off.expected)
        if instance.state in ("ready", observed.state):
            instance.state = observed.state
            instance.cause = observed.cause
    return instances


def describe_cluster(
    members: Sequence[Member],
    health: Mapping[str, Health],
    notices: Iterable[str],
    described: Sequence[pb.Instance] = (),
    *,
    get_directory_error: Callable[[], KvferryError | None],
    loading: Loading,
    peers: Peers,
    registry: Registry,
    shared: SharedState,
    scaled_to_zero: Sequence[str] = (),
) -> pb.GetClusterResponse:
    """Return the links and warnings. ``notices`` are additional warnings about the whole cluster.

    The models that are ``scaled_to_zero`` lack instances on purpose, and no request waits for them.
    """
    instances = describe_instances(members, health, with_gone=True, described=described)
    models = assess_models(registry)
    links = _describe_links(registry, members, {each.name: each for each in instances})
    problems = [
        (get_severity(each.state), each.name, describe_state(each.name, each.state, each.cause))
        for each in instances
        if each.state != "ready" and not (each.name in loading.names and each.state in ("not_ready", "no_engine"))
    ]
    rejecting = (each for each in registry.records.values() if each.rejects_key)
    problems += [("error", each.instance.label, describe_rejected_key(each)) for each in rejecting]
    if error := get_directory_error():
        problems.append(("error", "", f"The directory is unreachable: {redact(str(error))}"))
    problems += [("warning", "", text) for text in shared.faults.warnings]
    problems += [("warning", "", text) for text in peers.list_loop_warnings()]
    problems += [("warning", "", text) for text in registry.stalled_links.list_warnings()]
    is_loading = any(each.name in loading.names and each.state != "ready" for each in instances)
    is_first_start = is_loading and not any(map(loading.was_paired, models))
    is_serving = registry.can_serve() or bool(scaled_to_zero)
    is_idle = bool(scaled_to_zero) and not registry.records
    is_down = not (is_serving or registry.is_directory_only() or is_first_start)
    outages = set()
    for model, coverage in models.items():
        if (gap := coverage.why) and (is_down or not loading.is_awaited(model)):
            sentence = f"{gap[0].upper()}{gap[1:]}."
            problems.append(("error", "", sentence))
            if coverage.is_outage:
                outages.add(sentence)
    for model in list_outdated_models(registry):
        sentence = f"The requests for model {model} wait for its wanted weights. `kvferry weights` shows what each instance has."
        problems.append(("error", "", sentence))
        outages.add(sentence)
    if is_down and not outages:
        problems.append(("error", "", f"Requests cannot be served: {redact(explain_readiness(registry) or '')}."))
    problems += [("warning", member.name, text) for member in members for text in dict.fromkeys(_list_faults(member))]
    by_cause = {each.cause: each for each in links if each.cause}  # One cause often affects every link.
    problems += [("warning", each.prefill, f"{each.prefill} → {each.decode}: {cause}") for cause, each in by_cause.items()]
    problems += [("warning", "", clash) for clash in registry.name_clashes.warnings]
    problems += [("warning", "", f"Model {model} is scaled to zero. Its next request starts it.") for model in scaled_to_zero]
    problems += [("warning", "", notice) for notice in notices]
    problems.sort(key=lambda each: each[0] != "error")
    return pb.GetClusterResponse(
        ready=registry.is_ready() or is_idle,
        serving=is_serving,
        whole=is_whole(registry) or is_idle,
        models=sorted({each.model for each in instances if each.state != "gone"} - {""}),
        warnings=[
            pb.ClusterWarning(severity=level, instance=name, message=text, affects_clients=text in outages)
            for level, name, text in problems[:_MAX_WARNINGS]
        ],
        links=links,
    )


def _list_faults(member: Member) -> Iterator[str]:
    """Describe what is wrong with an instance's pools although it serves. They all report the same reload failure."""
    for pool in member.pools:
        if (status := pool.status) is None:
            continue
        if status.pool.quarantined:
            yield f"{pool.node} has {format_count(status.pool.quarantined, 'block')} in quarantine"
        yield from list_node_warnings(status.info)
        if status.disk_error:
            yield f"The disk tier of {pool.node} is out of service: {status.disk_error}"
        if status.reload_error:
            yield f"{member.name}'s {status.reload_error}"


def _describe_links(registry: Registry, members: Sequence[Member], instances: Mapping[str, pb.Instance]) -> list[pb.Link]:
    owners = {pool.node: member.name for member in members for pool in member.pools}
    handoffs: dict[tuple[str, str], list[HandoffRecord]] = defaultdict(list)
    for member, pool in list_pools(members):
        for record in pool.status.handoffs if pool.status else ():
            if (target := owners.get(record.report.target.node)) and not record.report.request.startswith(_COPY_PREFIXES):
                handoffs[member.name, target].append(record)
    links = defaultdict(lambda: pb.Link(state="ready"), {ends: _summarize(records) for ends, records in handoffs.items()})
    for (prefill, decode), records in handoffs.items():
        if prefill in instances and decode in instances:
            links[prefill, decode].suggestion = _suggest(instances[prefill], instances[decode], records)
    for status in registry.statuses():
        if not status.pair.is_aggregated:
            link = links[status.pair.prefill.label, status.pair.decode.label]
            link.state = status.state.value
            link.cause = redact(str(status.error or ""))
    for each in registry.incompatible():
        links[each.prefill.label, each.decode.label] = pb.Link(state="incompatible", cause=each.error.why)
    for ends, link in links.items():
        link.prefill, link.decode = ends
    return sorted(links.values(), key=lambda each: (each.state == "ready", each.prefill, each.decode))[:_MAX_LINKS]


def _suggest(prefill: pb.Instance, decode: pb.Instance, records: Sequence[HandoffRecord]) -> str:
    """Return what a direct path would save on the transfer of median size. Each record is that of one rank."""
    reports = [each.report for each in records if each.error is None]
    if not reports:
        return ""
    median = sorted(reports, key=lambda each: each.bytes)[len(reports) // 2]
    return suggest_direct_path(prefill, decode, median.path.value, median.bytes, median.transfer_seconds)


def _summarize(records: Sequence[HandoffRecord]) -> pb.Link:
    """Summarize one link's transfers."""
    complete = [each.report for each in records if each.error is None]
    latest = min(records, key=lambda each: each.age_seconds).report
    seconds = sum(each.transfer_seconds for each in complete)
    return pb.Link(
        state="fallback" if latest.detail else "ready",
        cause=latest.detail,
        path=latest.path.value,
        bytes_per_second=sum(each.bytes for each in complete) / seconds if seconds else 0,
        num_handoffs=len(records),
        num_failed=sum(each.error is not None and not each.is_cancelled for each in records),
    )
