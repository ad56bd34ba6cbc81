"""Chooses the model and the tenant under which a request is counted, such that clients cannot create series without bound. Pure.

An adapter or alias counts under its base model, whose instances and queue it shares.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Collection
from typing import NamedTuple

from kvferry.keys import Namespace, get_tenant, namespace_label
from kvferry.router.api.tenants import Tenant
from kvferry.router.fleet.registry import Registry

UNKNOWN_MODEL = "unknown"
NO_TENANT = "none"
OTHER_TENANTS = "other"

MAX_NAMED_ACCOUNTS = 100
_IDLE_SECONDS = 900.0


class Account(NamedTuple):
    """The labels of a request. ``tenant`` is a hash, because a tenant's name gives access to its cache."""

    model: str = UNKNOWN_MODEL
    tenant: str = NO_TENANT


def find_base_model(registry: Registry, name: str) -> str:
    """Return the label for a model's name. Only a name that an instance lists, or has listed, has its own."""
    if known := registry.known_models.get(name):
        return known.base
    return name if name and registry.has_instances(name) else UNKNOWN_MODEL


class Accounts:
    """Gives a limited number of pairs of a model and a tenant their own labels. A new one may replace one that is idle.

    Args:
        declared: The tenants that the operator has named, which are exempt from the limit.
        on_close: Gets each account that has been replaced.
    """

    def __init__(self, declared: Collection[str], on_close: Callable[[Account], None]) -> None:
        self._declared = declared
        self._on_close = on_close
        self._used_at: OrderedDict[Account, float] = OrderedDict()

    def find(self, model: str, tenant: Tenant, now: float) -> Account:
        name = tenant.name or tenant.salt
        if not name:
            return Account(model, NO_TENANT)
        account = Account(model, _hash_name(name))
        if name in self._declared:
            return account
        # A salt is a secret, and often differs for each user or conversation.
        if not tenant.name or not (account in self._used_at or self._make_room(now)):
            return Account(model, OTHER_TENANTS)
        self._used_at[account] = now
        self._used_at.move_to_end(account)
        return account

    def get(self, model: str, name: str) -> Account:
        """Return the account that :meth:`find` has given to the tenant with this name or salt."""
        account = Account(model, _hash_name(name))
        has_own = not name or name in self._declared or account in self._used_at
        return account if has_own else Account(model, OTHER_TENANTS)

    def _make_room(self, now: float) -> bool:
        if len(self._used_at) < MAX_NAMED_ACCOUNTS:
            return True
        oldest = next(iter(self._used_at))
        if now - self._used_at[oldest] < _IDLE_SECONDS:
            return False
        del self._used_at[oldest]
        self._on_close(oldest)
        return True


def _hash_name(name: str) -> str:
    return namespace_label(get_tenant(Namespace(name)))
