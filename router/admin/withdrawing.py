"""Runs withdrawals as operations: for an operator, after an audit, or after NaNs. Each erases the stores and reports."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator, Sequence
from functools import partial
from random import Random
from typing import Any

from msgspec.structs import replace

from kvferry.clock import Clock
from kvferry.common.protocol.withdrawals import Withdrawal
from kvferry.common.redact import redact
from kvferry.common.values import format_count
from kvferry.errors import InvalidRequestError, KvferryError, NotFoundError
from kvferry.proto import admin_pb2 as pb
from kvferry.router.admin.control.erasing import erase_weights
from kvferry.router.admin.control.fleet import Fleet, Member, list_pools
from kvferry.router.admin.control.plane import ControlPlane
from kvferry.router.backends.proxy.backend import ProxyBackend
from kvferry.router.backends.proxy.monitor import ProxyMonitor
from kvferry.router.backends.proxy.withdrawal.keeper import WithdrawalKeeper, get_base_models
from kvferry.router.backends.proxy.withdrawal.nans import NanWatcher
from kvferry.router.fleet.registry import Registry

log = logging.getLogger(__name__)

_WARNING_SECONDS = 600.0
_BY_OPERATOR = "an operator asked for that"
# The fingerprints of the engines' own KV have one of these. Those of clients' blocks and values do not.
_ENGINE_MARKS = (", vLLM's, ", ", SGLang, ")


class Withdrawer:
    """Keep :meth:`run` running."""

    def __init__(
        self, backends: Sequence[ProxyBackend[Any]], plane: ControlPlane, *, clock: Clock, registry: Registry, rng: Random
    ) -> None:
        self._backends = backends
        self._plane = plane
        self._watchers = [
            NanWatcher(
                each.monitors, each.withdrawals, partial(self._start, each.withdrawals), clock=clock, registry=registry, rng=rng
            )
            for each in backends
        ]

    async def run(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            for watcher in self._watchers:
                _ = tasks.create_task(watcher.run())

    async def serve(self, request: pb.WithdrawInstanceRequest, caller: str) -> pb.WithdrawInstanceResponse:
        """Raises InvalidRequestError or NotFoundError."""
        if bool(request.instance) == bool(request.model):
            raise InvalidRequestError("give exactly one of instance and model")
        keeper, monitor = self._find(request.instance, request.model)
        withdrawal = keeper.draft(monitor, _BY_OPERATOR)
        if request.model:
            withdrawal = replace(withdrawal, label="", url="", is_lifted=True)
        operation = await self._start(keeper, withdrawal, caller, is_background=request.background)
        return pb.WithdrawInstanceResponse(operation=operation)

    async def withdraw(self, name: str, cause: str) -> None:
        """Start to withdraw an instance that this router has found faulty. Raises NotFoundError."""
        keeper, monitor = self._find(name)
        if not await keeper.is_withdrawn(monitor):
            await self._start(keeper, keeper.draft(monitor, cause))

    def lift(self, name: str) -> bool:
        """Put an instance back into service, even if it is away now. Return whether it was withdrawn."""
        try:
            keeper, monitor = self._find(name)
        except NotFoundError:
            return any(each.withdrawals.lift(name, name) for each in self._backends)
        return keeper.lift(monitor.instance.label, monitor.instance.name)

    def list_warnings(self) -> Iterator[str]:
        """Describe the withdrawals that are recent or keep a known instance out of service, and unexplained NaNs."""
        for backend in self._backends:
            keeper = backend.withdrawals
            withdrawn = backend.registry.withdrawn & backend.monitors.keys()
            in_force = {keeper.find_exclusion(backend.monitors[name]) for name in withdrawn}
            for withdrawal in keeper.list_all():
                if withdrawal in in_force or keeper.get_age(withdrawal) < _WARNING_SECONDS:
                    yield _describe(withdrawal)
        for watcher in self._watchers:
            yield from watcher.list_warnings()

    def _find(self, name: str, model: str = "") -> tuple[WithdrawalKeeper, ProxyMonitor]:
        """Return the newest instance that has a label or URL, or that serves a model."""
        for backend in self._backends:
            for url, monitor in reversed(backend.monitors.items()):
                if name in (url, monitor.instance.label) or (model and model in get_base_models(monitor)):
                    return backend.withdrawals, monitor
        if model:
            raise NotFoundError(f"no vLLM or SGLang instance serves {model!r}", hint="Name a base model.", field="model")
        hint = "Use a name from `kvferry status`. If the instance has left, give its model instead."
        raise NotFoundError(f"there is no vLLM or SGLang instance {redact(name)!r}", hint=hint, field="instance")

    async def _start(
        self, keeper: WithdrawalKeeper, withdrawal: Withdrawal, caller: str = "router", *, is_background: bool = True
    ) -> pb.Operation:
        async def withdraw(fleet: Fleet, _: object, operation: pb.Operation) -> None:
            await _drop_kv(fleet, keeper, withdrawal, operation)

        keeper.add([withdrawal])
        log.error("%s", _describe(withdrawal))
        request = pb.WithdrawInstanceRequest(instance=withdrawal.label, background=is_background)
        return await self._plane.start(withdraw, request, caller)


async def _drop_kv(fleet: Fleet, keeper: WithdrawalKeeper, withdrawal: Withdrawal, operation: pb.Operation) -> None:
    """Update the engines first, so that none stores anything more under the old keys."""
    operation.summary = f"withdrawing {_name_subject(withdrawal)}"
    problems = await keeper.spread(withdrawal.models)
    members = await fleet.select(fresh=True)
    stores = "no instance has a store"
    if digests := _list_stored_weights(members, withdrawal.models):
        try:
            await erase_weights(fleet, members, digests, operation)
            stores = operation.summary
        except KvferryError as error:
            stores = "the stores are not erased"
            operation.results.add(instance="stores", error=redact(str(error)))
    for label, problem in problems.items():
        if problem:
            operation.results.add(instance=label, error=redact(problem))
    if unfinished := {each.instance for each in operation.results if each.error}:
        operation.error = f"not finished on {', '.join(sorted(unfinished))}"
    num_dropped = sum(not problem for problem in problems.values())
    caches = f"dropped the prefix caches of {num_dropped} of {format_count(len(problems), 'instance')} in service"
    operation.summary = f"withdrew {_name_subject(withdrawal)}: {caches}; {stores}"


def _list_stored_weights(members: Sequence[Member], models: Sequence[str]) -> set[str]:
    """Return the digests under which a model's engines store KV."""
    digests = set()
    for member, pool in list_pools(members):
        worker = pool.last_worker
        if worker is None or pool not in member.stores or {worker.model, *member.model_names}.isdisjoint(models):
            continue
        if any(mark in worker.fingerprint.dtype for mark in _ENGINE_MARKS):
            digests.add(worker.fingerprint.digest())
    return digests


def _name_subject(withdrawal: Withdrawal) -> str:
    kv = f"the KV of {', '.join(withdrawal.models) or 'its model'}"
    return kv if withdrawal.is_lifted else f"{withdrawal.label} and {kv}"


def _describe(withdrawal: Withdrawal) -> str:
    kv = f"earlier KV of {', '.join(withdrawal.models) or 'its model'}"
    if withdrawal.is_lifted:
        return f"All {kv} was withdrawn, because {withdrawal.cause}."
    return f"{withdrawal.label} is withdrawn with all {kv}, because {withdrawal.cause}."
