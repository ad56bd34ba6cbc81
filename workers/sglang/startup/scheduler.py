"""Creates a scheduler's KV manager, and starts its features."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, cast

from kvferry.common.protocol.features import OptionalFeature
from kvferry.errors import ConfigError
from kvferry.types import Role
from kvferry.workers.features.declarations import FeatureUnavailableError
from kvferry.workers.features.feature_set import FeatureSet
from kvferry.workers.features.selection import VARIABLE
from kvferry.workers.sglang.cache.pools import view_entries
from kvferry.workers.sglang.checks.places import Place
from kvferry.workers.sglang.compat import plain
from kvferry.workers.sglang.compat.disaggregation import envs, get_disagg
from kvferry.workers.sglang.compat.runtime import gather, gather_stages, get_parallel, protect_routed_experts
from kvferry.workers.sglang.handoff.decode import DecodeManager
from kvferry.workers.sglang.handoff.prefill import PrefillManager
from kvferry.workers.sglang.handoff.rank import IdleWaiter, Manager
from kvferry.workers.sglang.identity.weights import get_identity, get_weights_name
from kvferry.workers.sglang.startup.membership import Membership


@dataclass(frozen=True, slots=True)
class Rank:
    """What a scheduler's features start from.

    Attributes:
        features: Those of this process.
        queue: SGLang's prefill bootstrap queue or decode preallocation queue, or the ``Pools`` of a plain scheduler.
        manager: None in a plain scheduler.
    """

    features: FeatureSet
    queue: Any
    manager: Manager | None = None

    @property
    def role(self) -> Role:
        return self.manager.role if self.manager else Role.BOTH

    def list_buffers(self, feature: OptionalFeature) -> Any:
        """Return SGLang's ``KVArgs`` for ``feature``. Raises FeatureUnavailableError."""
        if self.manager:
            return self.manager.kv_args
        self.features.require(feature, Place.PLAIN)
        from kvferry.workers.sglang.compat.plain_buffers import list_buffers

        try:
            return list_buffers(self.queue)
        except Exception as error:  # noqa: BLE001 - A plain server can have pools that SGLang cannot list for a transfer.
            raise FeatureUnavailableError(f"the KV pool cannot be read: {error!r}") from None


def create_manager(features: FeatureSet, queue: Any, *args: Any) -> Manager:
    """Create the KV manager of ``queue`` from SGLang's ``args``, and start the features that apply to its scheduler."""
    is_prefill = queue.scheduler.disaggregation_mode.value == "prefill"
    manager = PrefillManager(queue, *args) if is_prefill else DecodeManager(queue, *args)
    rank = Rank(features, queue, manager)
    require_equal_features(rank)
    features.start(Place.SCHEDULER, rank)
    if not is_prefill:
        features.start(Place.DECODE, rank)
    elif queue.scheduler.enable_hierarchical_cache:
        features.start(Place.HICACHE_PREFILL, rank)
    return manager


def join_pool(features: FeatureSet, scheduler: Any) -> None:
    """Start the features that apply to a plain scheduler, and announce it through its sidecar."""
    protect_routed_experts()
    get_identity()
    rank = Rank(features, plain.find_pools(scheduler))
    require_equal_features(rank)
    features.start(Place.SCHEDULER, rank)
    features.start(Place.PLAIN, rank)
    scheduler.kvferry_membership = Membership(scheduler)


def start_target_updates(_: Rank) -> None:
    from kvferry.workers.sglang.compat import target_updates

    target_updates.install()


def require_equal_features(rank: Rank) -> None:
    """Raise ConfigError if ranks that run the same batches have different features, with which they would deadlock."""
    choices: set[frozenset[str]] = set()
    for stage in gather_stages(gather(rank.queue.scheduler, rank.features.chosen)):
        choices.update(stage)
    if len(choices) > 1:
        disputed = frozenset.union(*choices) - frozenset.intersection(*choices)
        raise ConfigError(
            "the ranks of this server have different features",
            why=f"only some have {', '.join(sorted(disputed))}",
            hint=f"Set the same {VARIABLE} on all of its hosts.",
        )


def start_failover(rank: Rank) -> None:
    # Schedulers trust the request parameters that carry a resumed request's earlier output, and only the Python API server has
    # kvferry's patch that strips those from client requests.
    if envs.SGLANG_RUST_SERVER.get():
        raise FeatureUnavailableError("SGLANG_RUST_SERVER replaces the API server that records requests")
    from kvferry.workers.sglang.compat import reports, resume

    resume.install(get_weights_name)
    reports.install(rank.queue.scheduler, get_weights_name)


def start_plain_failover(rank: Rank) -> None:
    from kvferry.workers.sglang.compat import reports

    reports.follow_prefills(rank.queue.scheduler, get_weights_name)


def start_move_admission(rank: Rank) -> None:
    from kvferry.workers.sglang.compat import admission

    admission.install(rank.queue)


def start_moves(rank: Rank) -> None:
    from kvferry.workers.sglang.handoff.moves import Moves

    Moves(rank.features, cast("DecodeManager", rank.manager), rank.queue)


def start_audits(rank: Rank) -> None:
    from kvferry.workers.sglang.audit import install_audit

    install_audit(rank.features, rank.queue, rank.list_buffers(OptionalFeature.AUDITS))


def start_cache_feed(rank: Rank) -> None:
    from kvferry.workers.sglang.compat.cache_feed import SchedulerFeed

    SchedulerFeed(rank.queue.scheduler)


def start_withdrawal(rank: Rank) -> None:
    if envs.SGLANG_RUST_SERVER.get():
        raise FeatureUnavailableError("SGLANG_RUST_SERVER replaces the API server that receives withdrawals")
    from kvferry.workers.sglang.compat.withdrawal import SchedulerHooks

    identity = get_identity()
    identity.withdrawal_salt = ""
    SchedulerHooks(rank.queue.scheduler, identity.set_withdrawal_salt)


def start_pauses(rank: Rank) -> None:
    from kvferry.workers.sglang.compat import pauses

    pauses.install(rank.queue, rank.role)


def start_nan_recovery(rank: Rank) -> None:
    parallel = get_parallel()
    if parallel.pp_size > 1 or parallel.attn_cp_size > 1:
        raise FeatureUnavailableError("pipeline stages and context-parallel ranks do not all see the logits", is_expected=True)
    from kvferry.workers.sglang.audit.layers import Layers, Prompt
    from kvferry.workers.sglang.compat.nans import NanRecovery

    args = rank.list_buffers(OptionalFeature.NAN_RECOVERY)

    def count_finite(tokens: Sequence[int], slots: Any, row: int) -> int:
        layers = Layers(*view_entries(rank.queue, args), 0, parallel.attn_tp_rank)
        return layers.count_finite(Prompt(tokens, slots, row, 0))

    NanRecovery(rank.queue.scheduler, count_finite)


def start_early_sends(rank: Rank) -> None:
    from kvferry.workers.sglang.compat.early_sends import send_loaded_prefixes

    send_loaded_prefixes(rank.queue.scheduler)


def start_idle_waits(rank: Rank) -> None:
    if rank.manager is None:  # It never waits for a hand-off.
        return
    # With a longer interval, the scheduler would sleep several times between two polls, and so notice finished transfers late.
    if get_disagg().disaggregation_decode_polling_interval > 1:
        raise FeatureUnavailableError("--disaggregation-decode-polling-interval is above 1", is_expected=True)
    rank.manager.watch = IdleWaiter(rank.queue.scheduler).watch
