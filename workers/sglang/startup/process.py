"""Starts the features that every process installs as soon as it knows the server's configuration."""

from __future__ import annotations

from functools import partial
from typing import Any

from kvferry.common.protocol.features import OptionalFeature
from kvferry.common.protocol.wanted_weights import MEMORY_RELEASED_FIELD
from kvferry.workers.features import report_off
from kvferry.workers.features.feature_set import FeatureSet
from kvferry.workers.sglang.checks.places import BackendHooks, Place
from kvferry.workers.sglang.compat import hooks
from kvferry.workers.sglang.constants import BACKEND, MEMORY_RELEASED
from kvferry.workers.sglang.identity.weight_status import WeightStatus
from kvferry.workers.sglang.server_flags import ServerFlag

# The interval at which SGLang checks for disconnected clients. An abandoned request occupies KV memory until the next check, so
# this is shorter than SGLang's default of 4 s.
_DISCONNECT_SECONDS = 0.5


class FirstToken(BackendHooks):
    """Changes a default of each engine that this process creates."""

    def on_configuration(self, server_args: Any) -> None:
        hooks.stream_first_token_at_once(server_args)


def start_first_token(_: FeatureSet) -> FirstToken:
    return FirstToken()


def start_cache_feed(_: FeatureSet) -> None:
    from kvferry.workers.sglang.compat.cache_feed import is_reporting_rank

    hooks.record_kv_events(BACKEND, is_reporting_rank)


def start_fast_disconnects(_: FeatureSet) -> None:
    hooks.set_disconnect_interval(BACKEND, _DISCONNECT_SECONDS)


def start_prefetch_queue(_: FeatureSet) -> None:
    from kvferry.workers.sglang.compat import prefetch_queue

    prefetch_queue.install()


def start_moves_at_shutdown(_: FeatureSet) -> None:
    hooks.observe_managers(_delay_shutdown)


def start_weight_status(_: FeatureSet) -> None:
    hooks.add_model_info(BACKEND, _describe_weights)


def start_weight_copies(features: FeatureSet) -> None:
    hooks.observe_model_loads(partial(_follow_weight_copies, features))


def start_audits(features: FeatureSet) -> None:
    """Let routers audit the KV that NIXL or Mooncake delivers."""
    hooks.observe_other_backends(BACKEND, partial(_audit_other_backend, features))


def _delay_shutdown(manager: Any) -> None:
    from kvferry.workers.sglang.compat.shutdown import delay_shutdown
    from kvferry.workers.sglang.sidecar.managed import list_sidecars

    delay_shutdown(manager, list_sidecars(manager.config_value("host"), manager.config_value("port")))


def _follow_weight_copies(features: FeatureSet, scheduler: Any) -> None:
    if not features.check_part(OptionalFeature.WEIGHT_COPIES, Place.LOADED_MODEL):
        return
    from kvferry.workers.sglang.compat import weight_copies
    from kvferry.workers.sglang.identity.weights import get_origin, note_copy

    weight_copies.serve_labels(get_origin)
    if origin := weight_copies.identify_copy(scheduler.tp_worker.model_runner):
        note_copy(origin)


def _describe_weights(serving: Any) -> dict[str, str]:
    fields = {}
    if why := WeightStatus(serving.host, serving.port).explain(str(serving.weight_version)):
        fields["kvferry_unidentified_weights"] = why
    if ServerFlag(MEMORY_RELEASED, serving.host, serving.port).is_set():
        fields[MEMORY_RELEASED_FIELD] = "true"
    return fields


def _audit_other_backend(features: FeatureSet, queue: Any, args: Any) -> None:
    if not features.check_part(OptionalFeature.AUDITS, Place.AUDITED_SCHEDULER):
        return
    try:
        from kvferry.workers.sglang.audit import install_audit

        install_audit(features, queue, args)
    except Exception as error:  # noqa: BLE001 - kvferry only checks this engine's KV, so it must not keep it from starting.
        report_off(OptionalFeature.AUDITS, str(error))
