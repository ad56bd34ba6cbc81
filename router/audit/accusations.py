"""Collects all routers' findings that an instance has computed wrong KV, for :mod:`.suspects` to judge."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

from kvferry.errors import NotFoundError
from kvferry.router.audit.auditor import Auditor, Finding
from kvferry.router.audit.suspects import EVIDENCE_SECONDS, Evidence, Member, find_objection, hash_opening
from kvferry.router.backends.proxy.backend import ProxyBackend
from kvferry.router.backends.proxy.monitor import ProxyMonitor
from kvferry.router.backends.proxy.withdrawal.keeper import get_base_models
from kvferry.router.fleet.instances import SGLANG
from kvferry.router.shared.state import SharedState

_MAX_EVIDENCE = 4096
_CAUSE = "an audit found that "  # Routers of all releases recognize each other's withdrawals by this.


def describe_cause(name: str) -> str:
    return f"{_CAUSE}{name} computed wrong KV"


class Accusations:
    def __init__(self, auditor: Auditor, shared: SharedState) -> None:
        self._auditor = auditor
        self._shared = shared
        self._topic = shared.add_topic("audit-evidence", Evidence, EVIDENCE_SECONDS, _MAX_EVIDENCE)

    async def add(self, finding: Finding) -> str:
        """Record a finding. Return why its instance stays in service, or "" if it should be withdrawn."""
        monitor = finding.served.target.monitor
        instance = monitor.instance
        try:
            backend = self._auditor.find_backend(instance.name)
        except NotFoundError:
            return "it has left"
        if backend.withdrawals.find_exclusion(monitor):
            return ""
        key = self._auditor.derive_key("evidence")
        prefixes = await asyncio.to_thread(hash_opening, finding.served.sketch.tokens, finding.page, key)
        draft = backend.withdrawals.draft(monitor, "")
        evidence = Evidence(instance.label, get_base_models(monitor)[0], instance.role, prefixes, draft.stamp)
        self._topic.put(f"{instance.label} {prefixes[-1].hex()}", evidence)
        await self._shared.sync_now()  # Of two routers that accuse different instances at once, one thus sees both.
        members = _describe_members(backend, draft.models)
        if instance.label not in members:
            return "it has left"
        of_model = [each for each in self._topic.read().values() if each.model in draft.models]
        return find_objection(members[instance.label], members.values(), of_model)


def _describe_members(backend: ProxyBackend[Any], models: Sequence[str]) -> dict[str, Member]:
    """Describe the listed instances of a model, by label."""
    withdrawals = {each.label: each for each in backend.withdrawals.list_all()}
    members = {}
    for monitor in backend.withdrawals.list_instances(models):
        instance = monitor.instance
        if instance.name not in backend.registry.records:
            continue
        latest = withdrawals.get(instance.label)
        members[instance.label] = Member(
            instance.label,
            instance.role,
            is_essential=_is_essential(backend, monitor),
            is_withdrawn_by_audit=latest is not None and not latest.is_lifted and latest.cause.startswith(_CAUSE),
            last_withdrawal=latest.stamp if latest else 0,
        )
    return members


def _is_essential(backend: ProxyBackend[Any], monitor: ProxyMonitor) -> bool:
    """Return whether no other instance is ready for a part of a request. vLLM's decode instances can also prefill."""
    model = get_base_models(monitor)[0]
    sides = (0, 1) if backend.engine == SGLANG else (1,)
    return any(set(backend.registry.list_ready(model, backend.engine, side)) <= {monitor.client.name} for side in sides)
