"""A store that looks at itself after every call."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any

from kvferry.handoff import Grant
from kvferry.kvstore.daemon.blocks.store import Store
from kvferry.kvstore.pool import BlockPool
from kvferry.transfer.grants import Command, GrantTable
from kvferry.types import Epoch, GrantId, OwnerId
from tests.sim.data_net import DataPort, Violation

_READS = {
    BlockPool: {
        "blocks_of",
        "changes",
        "counts",
        "find",
        "held_since",
        "holdings",
        "is_quarantined",
        "namespace_of",
        "next_deadline",
        "owners",
        "stored",
        "stored_prompts",
    },
    GrantTable: {"next_deadline", "state"},
}
"""Methods that change nothing."""


class WatchedPool(BlockPool):
    """Knows whether it may have changed since it was checked last: a store is called twice as often as its pool changes."""

    is_checked = False

    def check_invariants(self) -> None:
        if not self.is_checked:
            super().check_invariants()
            self.is_checked = True

    def release(self, owner: OwnerId, *, wanted: bool = False) -> None:
        self.is_checked = self.is_checked and not self.blocks_of(owner)
        super().release(owner, wanted=wanted)

    def pass_time(self, now: float) -> None:
        self.is_checked = self.is_checked and not _is_due(self, now)
        super().pass_time(now)

    def expire(self, now: float, touched: Collection[OwnerId] = ()) -> tuple[OwnerId, ...]:
        self.is_checked = self.is_checked and not _is_due(self, now)
        return super().expire(now, touched)


class WatchedGrants(GrantTable):
    """As the pool."""

    is_checked = False

    def check_invariants(self) -> None:
        if not self.is_checked:
            super().check_invariants()
            self.is_checked = True

    def expire(self, now: float) -> tuple[Command, ...]:
        self.is_checked = self.is_checked and not _is_due(self, now)
        return super().expire(now)


def _is_due(watched: BlockPool | GrantTable, now: float) -> bool:
    due = watched.next_deadline()
    return due is not None and due <= now


def _changing(method: Callable[..., Any]) -> Callable[..., Any]:
    def call(self: WatchedPool | WatchedGrants, *arguments: Any, **named: Any) -> Any:
        self.is_checked = False
        return getattr(super(type(self), self), method.__name__)(*arguments, **named)

    return call


for _watched, _type in ((WatchedPool, BlockPool), (WatchedGrants, GrantTable)):
    for _name, _method in vars(_type).items():
        if callable(_method) and not _name.startswith("_") and _name not in _READS[_type] | vars(_watched).keys():
            setattr(_watched, _name, _changing(_method))


class CheckedStore(Store):
    """``port.requests`` must list every grant that it has opened."""

    port: DataPort

    def open_grant(self, *arguments: Any, **named: Any) -> Grant:
        """List the grant here, because one whose blocks are all cached opens no window."""
        grant = super().open_grant(*arguments, **named)
        self.port.requests[grant.grant, grant.epoch] = grant.request
        return grant


def _checked(name: str) -> Callable[..., Any]:
    def call(self: CheckedStore, *arguments: Any, **named: Any) -> Any:
        result = getattr(Store, name)(self, *arguments, **named)
        self.check_invariants()
        return result

    return call


def _checked_for_grant(name: str) -> Callable[..., Any]:
    def call(self: CheckedStore, grant: GrantId, epoch: Epoch, *arguments: Any) -> Any:
        before = dict(self._ledger.unadopted)
        try:
            return getattr(Store, name)(self, grant, epoch, *arguments)
        finally:
            if (grant, epoch) not in self.port.requests and self._ledger.unadopted != before:
                raise Violation(f"{name} of grant {grant}, epoch {epoch}, which was never given, changed another")
            self.check_invariants()

    return call


for _name in ("acquire", "seal", "release", "conclude", "expire", "worker_left"):
    setattr(CheckedStore, _name, _checked(_name))
for _name in ("revoke", "adopt", "arrived", "vouched", "quiet", "peer_failed"):
    setattr(CheckedStore, _name, _checked_for_grant(_name))
