"""Decides which features an instance runs without, from its own report and from what it cannot report itself. Pure.

An instance cannot know that a proxy drops headers, and it has no way to report anything if its API server lacks the plug-in.
A missing report alone is no fault, because engines without kvferry have none.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from kvferry.common.printable import escape_unprintable
from kvferry.common.protocol.features import MAX_REASON_LENGTH, PATHS, FeatureOff, FeatureReport, OptionalFeature
from kvferry.common.protocol.trails import ACTION_HEADER, FEATURES_HEADER, Feature
from kvferry.common.redact import redact
from kvferry.router.fleet.instances import VLLM

PROBE_HEADERS = {ACTION_HEADER: "probe", FEATURES_HEADER: "probe"}
"""The headers of a request for the report. Their values mean nothing to an engine."""

_MAX_ENTRIES = 32
_MAX_NAME_LENGTH = 40


@dataclass(frozen=True, slots=True)
class Observation:
    """What the router has seen of one instance.

    Attributes:
        report: None if the instance serves none.
        returned_headers: The names of the headers with which the report arrived.
        announced: The features in the response to its last health check.
        has_connector_metrics: It exports the counters of kvferry's connector.
        has_other_connector: Something other than kvferry performs its hand-offs.
        lacks_cache: The router routes by cached prefixes, and follows neither a feed nor KV events of this instance.
        requires_key: It requires an API key that the router does not have.
        is_audited: The router audits a share of the requests.
        left_out: The features that its metrics name as left out by its operator.
    """

    engine: str
    report: FeatureReport | None = None
    returned_headers: frozenset[str] = frozenset()
    announced: frozenset[str] = frozenset()
    has_rust_frontend: bool = False
    has_connector_metrics: bool = False
    has_other_connector: bool = False
    lacks_cache: bool = False
    requires_key: bool = False
    is_audited: bool = False
    left_out: frozenset[str] = frozenset()


def list_features_off(seen: Observation) -> tuple[FeatureOff, ...]:
    """Return the features that are off, with the unexpected ones first."""
    found = set(_explain_missing_report(seen) if seen.report is None else _check_report(seen, seen.report))
    if Feature.RUNS in seen.announced and seen.requires_key and seen.lacks_cache:
        reason = "the router lacks the engine's API key; see --engine-api-key-file"
        found.add(FeatureOff(OptionalFeature.CACHE_FEED, reason, expected=True))
    return tuple(sorted(found, key=lambda each: (each.expected, each))[:_MAX_ENTRIES])


def _check_report(seen: Observation, report: FeatureReport) -> Iterator[FeatureOff]:
    for each in report.off:
        name = escape_unprintable(each.feature[:_MAX_NAME_LENGTH])
        reason = escape_unprintable(redact(each.reason)[:MAX_REASON_LENGTH])
        is_wanted = name == OptionalFeature.AUDITS and seen.is_audited
        yield FeatureOff(name, reason, each.expected and not is_wanted)
    if Feature.RESUME not in seen.announced and any(each.feature == OptionalFeature.FAILOVER for each in report.off):
        return  # Failover is already off, so it does not matter whether a proxy drops its headers.
    if dropped := PROBE_HEADERS.keys() - report.headers:
        reason = f"a proxy removes {' and '.join(sorted(dropped))} from the requests to it"
    elif dropped := PROBE_HEADERS.keys() - seen.returned_headers:
        reason = f"a proxy removes {' and '.join(sorted(dropped))} from its responses"
    elif not seen.announced:
        reason = f"its health checks return no {FEATURES_HEADER}; a proxy must pass them on to the engine"
    else:
        return
    yield from _list_server_features(seen, reason, is_expected=False)


def _explain_missing_report(seen: Observation) -> Iterator[FeatureOff]:
    if OptionalFeature.API_SERVER in seen.left_out:
        for name in seen.left_out:
            is_wanted = name == OptionalFeature.AUDITS and seen.is_audited
            yield FeatureOff(name, "KVFERRY_FEATURES leaves out this feature or one that it requires", expected=not is_wanted)
    elif seen.has_rust_frontend:
        variable = "VLLM_USE_RUST_FRONTEND" if seen.engine == VLLM else "SGLANG_RUST_SERVER"
        reason = f"the engine's Rust frontend cannot load kvferry's plug-in; unset {variable}"
        yield from _list_server_features(seen, reason, is_expected=seen.has_other_connector)
        if seen.engine == VLLM and not seen.has_other_connector:
            yield FeatureOff(OptionalFeature.CONNECTOR_METRICS, reason)
    elif seen.has_connector_metrics and not seen.announced:
        reason = "its API server has not loaded kvferry's plug-in, or a proxy hides that; check VLLM_PLUGINS"
        yield from _list_server_features(seen, reason, is_expected=False)
    elif Feature.RESUME not in seen.announced:
        reason = "it announces no trails, so it runs without kvferry"
        yield FeatureOff(OptionalFeature.FAILOVER, reason, expected=True)
    else:
        reason = f"a proxy blocks {PATHS[0]}"
        yield FeatureOff(OptionalFeature.FEATURE_REPORT, reason, expected=True)


def _list_server_features(seen: Observation, reason: str, *, is_expected: bool) -> Iterator[FeatureOff]:
    """Yield what is off if the router cannot work with the plug-in in the API server."""
    yield FeatureOff(OptionalFeature.FAILOVER, reason, is_expected)
    yield FeatureOff(OptionalFeature.MOVES_WITH_KV, reason, is_expected)
    if seen.engine == VLLM and seen.lacks_cache and not seen.announced:
        yield FeatureOff(OptionalFeature.CACHE_FEED, reason, is_expected)
