"""Serves UpdateWeights: checks an operator's call, turns it into an order, and reports how far the instances have got."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Any

from kvferry.common.protocol.wanted_weights import MAX_HANDLE_CHARS, MAX_VERSION_CHARS, Reply
from kvferry.common.redact import redact
from kvferry.common.values import format_count
from kvferry.errors import InvalidRequestError, NotFoundError, PeerUnavailableError
from kvferry.proto import admin_pb2 as pb
from kvferry.router.admin.control.plane import ControlPlane
from kvferry.router.admission.peers import Peers
from kvferry.router.backends.proxy.backend import ProxyBackend
from kvferry.router.backends.proxy.monitor import ProxyMonitor
from kvferry.router.backends.proxy.weights.orders import WeightOrders
from kvferry.router.backends.proxy.weights.plan import (
    RECOVERY,
    InFlight,
    WeightOrder,
    choose_fallback,
    describe_progress,
    extend_known,
)
from kvferry.router.backends.proxy.withdrawal.keeper import get_base_models
from kvferry.router.fleet.instances import ANY_MODEL, VLLM
from kvferry.router.shared.state import SPREAD_SECONDS, SharedState

_MAX_NAMED = 16


class WeightUpdates:
    def __init__(self, backends: Sequence[ProxyBackend[Any]], plane: ControlPlane, *, peers: Peers, shared: SharedState) -> None:
        self._backends = backends
        self._plane = plane
        self._peers = peers
        self._shared = shared

    async def serve(self, request: pb.UpdateWeightsRequest, caller: str) -> pb.UpdateWeightsResponse:
        """Raises KvferryError."""
        _validate(request)
        await self._shared.sync_now()
        backend, model = self._find_model(request.model)

        async def update_weights(_fleet: object, _request: object, operation: pb.Operation) -> None:
            await self._update(backend, model, request, operation)

        return pb.UpdateWeightsResponse(operation=await self._plane.start(update_weights, request, caller))

    def list_wanted(self) -> dict[str, str]:
        """Return the wanted version of each model that has one."""
        orders = [order for backend in self._backends for order in backend.weights.list_all()]
        return {order.model: order.version for order in orders if order.version}

    def list_loaded(self) -> dict[str, str]:
        """Return the name of each instance's weights, by its URL."""
        return {name: each.weight_name for backend in self._backends for name, each in backend.monitors.items()}

    def _find_model(self, name: str) -> tuple[ProxyBackend[Any], str]:
        """Return the backend and the first name of a base model. A model without instances is known by its order."""
        ordered: dict[str, tuple[ProxyBackend[Any], str]] = {}
        served: dict[str, tuple[ProxyBackend[Any], str]] = {}
        for backend in self._backends:
            for order in backend.weights.list_all():
                if order.version:
                    ordered[order.model] = backend, order.model
            for url, monitor in backend.monitors.items():
                names = get_base_models(monitor)
                if url in backend.registry.records and ANY_MODEL not in names:
                    served |= dict.fromkeys(names, (backend, names[0]))
        found = ordered | served
        # A saved order may be for a model that was retired long ago, unless the fleet still knows its name.
        current = {each: choice for each, choice in ordered.items() if choice[0].registry.is_known_model(each)} | served
        choices = list(dict.fromkeys((current or ordered).values()))
        if name in found or (not name and len(choices) == 1):
            return found[name] if name else choices[0]
        if not choices:
            raise NotFoundError("no vLLM or SGLang instance has reported its model", hint="See `kvferry status`.", field="model")
        hint = f"Name one of: {', '.join(sorted(model for _, model in choices)[:_MAX_NAMED])}."
        if name:
            raise NotFoundError(f"model: {name!r} is not a base model of the fleet", hint=hint, field="model")
        raise InvalidRequestError("model: must be given, because the fleet serves several", hint=hint, field="model")

    async def _update(
        self, backend: ProxyBackend[Any], model: str, request: pb.UpdateWeightsRequest, operation: pb.Operation
    ) -> None:
        operation.summary = f"checking the instances of {model}"
        monitors = await backend.weight_updater.read_instances(model)
        order = await _draft_order(backend, model, request, monitors)
        await backend.weight_updater.issue(order, partial(setattr, operation, "summary"))
        _describe_outcome(backend, order, operation)
        hint = "Remove the cause, and repeat the call."
        # If no instance could load the weights, they are probably unusable, so the instances that are intact go back to work.
        if operation.error and (restored := await backend.weight_updater.roll_back(order)):
            operation.summary = f"no instance has {order.version}, so {restored.version or 'any version'} serves again"
            if stranded := _list_stranded(backend, restored):
                _describe_stranded(backend, order, restored, stranded, operation)
                hint = f"Not all instances serve again. {RECOVERY}"
        if self._peers.has_any():  # The caller's next request may reach another router.
            await asyncio.sleep(SPREAD_SECONDS)
        if operation.error:
            why = operation.results[0].error if operation.results else ""
            raise PeerUnavailableError(operation.error, why=why, hint=hint)


def _validate(request: pb.UpdateWeightsRequest) -> None:
    if sum(map(bool, (request.version, request.like_instance, request.clear))) != 1:
        raise InvalidRequestError("give exactly one of version, like_instance and clear")
    version = request.version
    if len(version) > MAX_VERSION_CHARS or not version.isprintable() or version != version.strip():
        what = f"version: must have at most {MAX_VERSION_CHARS} printable characters, without surrounding spaces"
        raise InvalidRequestError(what, field="version")
    if len(request.handle) > MAX_HANDLE_CHARS:
        raise InvalidRequestError("handle: is longer than any that publish_weights returns", field="handle")
    has_source = bool(request.checkpoint or request.handle)
    if (request.checkpoint and request.handle) or (has_source and not version):
        raise InvalidRequestError("give either checkpoint or handle, with a version")
    if (request.rolling or request.in_flight) and not has_source:
        raise InvalidRequestError("rolling and in_flight need a checkpoint or a handle")
    if request.hold_requests and (has_source or request.clear):
        raise InvalidRequestError("hold_requests needs a version that you load yourself", field="hold_requests")
    if request.in_flight not in ("", *InFlight):
        raise InvalidRequestError(f"in_flight: must be one of {', '.join(InFlight)}", field="in_flight")


async def _draft_order(
    backend: ProxyBackend[Any], model: str, request: pb.UpdateWeightsRequest, monitors: Sequence[ProxyMonitor]
) -> WeightOrder:
    """Return the order for a call. Raises KvferryError, before any instance has been disturbed, if it cannot work."""
    version = _read_version(request.like_instance, monitors) if request.like_instance else request.version
    has_source = bool(request.checkpoint or request.handle)
    if version and not (has_source or request.hold_requests or _can_serve(backend, version, monitors)):
        why = f"too few instances have it, so all requests for {model} would wait"
        hint = "Give --checkpoint, or --hold-requests if you update them yourself. `kvferry weights` alone lists their weights."
        raise InvalidRequestError(f"version: {version!r} cannot be served", why=why, hint=hint, field="version")
    replies = await _examine_all(backend, request, monitors) if has_source else []
    digest = max((each.digest for each in replies), default="")
    origins = {each.origin for each in replies} - {""}
    previous = backend.weights.get(model)
    serving = {each.weight_name for each in monitors if previous is None or previous.allows(each.weight_name)}
    order = WeightOrder(
        model,
        version,
        backend.weights.draw_stamp(model),
        checkpoint=request.checkpoint,
        handle=request.handle,
        digest=digest,
        in_flight=InFlight(request.in_flight or InFlight.WAIT),
        is_rolling=request.rolling,
        tolerated=tuple(sorted(serving)) if request.rolling else (),
        # An unfinished update may have left instances paused. Otherwise a trainer that updates them itself also resumes them.
        is_done=not has_source and (previous is None or previous.is_done),
        fallback=choose_fallback(model, previous, {each.weight_name for each in monitors}) if has_source else None,
        known=extend_known(previous, {digest, *origins} if origins else ()),
    )
    if previous:
        backend.weights.retire(previous)
    if order.source:
        _require_own_name(backend.weights, order, monitors)
    return order


def _require_own_name(orders: WeightOrders, order: WeightOrder, monitors: Sequence[ProxyMonitor]) -> None:
    """Raise InvalidRequestError if an order's version may stand for other weights. No instance that has it would load these."""
    why = "instances and stores share the KV of one version"
    hint = "Choose a new one."
    if orders.has_named_others(order):
        raise InvalidRequestError(f"version: {order.version!r} already names other weights", why=why, hint=hint)
    is_loaded = any(each.weight_name == order.version for each in monitors)
    if is_loaded and not orders.has_ordered(order):
        what = f"version: {order.version!r} already names weights that the routers have not loaded from there"
        raise InvalidRequestError(what, why=why, hint=hint)


def _can_serve(backend: ProxyBackend[Any], version: str, monitors: Sequence[ProxyMonitor]) -> bool:
    """Return whether the instances that have a version can serve a request. Only vLLM's decode instances can do so alone."""
    roles = [each.instance.role for each in monitors if each.weight_name == version]
    can_prefill = backend.engine == VLLM or any(role.prefills for role in roles)
    return can_prefill and any(role.decodes for role in roles)


def _read_version(name: str, monitors: Sequence[ProxyMonitor]) -> str:
    for monitor in monitors:
        if name.rstrip("/") in (monitor.client.name, monitor.instance.label):
            if not monitor.weight_name:
                hint = "Name its weights, or resume it and send it one request, and then repeat the call."
                raise InvalidRequestError(f"like_instance: {redact(name)} has not identified its weights", hint=hint)
            return monitor.weight_name
    hint = "Use a name or URL from `kvferry status`."
    raise NotFoundError(f"like_instance: {redact(name)!r} is not a responding instance of the model", hint=hint)


async def _examine_all(
    backend: ProxyBackend[Any], request: pb.UpdateWeightsRequest, monitors: Sequence[ProxyMonitor]
) -> list[Reply]:
    """Have the instances examine the weights. This fails only if none can load them, so that one instance holds up no update."""
    if not monitors:
        raise PeerUnavailableError("no instance of the model responds", hint="See `kvferry status`.")
    examining = (backend.weight_updater.examine(each, request.checkpoint, request.handle) for each in monitors)
    results = await asyncio.gather(*examining, return_exceptions=True)
    errors = [each for each in results if isinstance(each, BaseException)]
    if len(errors) == len(results):
        raise errors[0]
    replies = [each for each in results if isinstance(each, Reply)]
    if len({each.digest for each in replies} - {""}) > 1:
        hint = "Wait until all hosts have the whole checkpoint, and repeat the call."
        raise PeerUnavailableError(f"the instances see different weights in {request.checkpoint!r}", hint=hint)
    return replies


def _describe_outcome(backend: ProxyBackend[Any], order: WeightOrder, operation: pb.Operation) -> None:
    monitors = backend.weights.list_instances(order.model)
    for monitor in monitors:
        label = monitor.instance.label
        name = monitor.client.name
        if failure := backend.weights.get_failure(order, name):
            operation.results.add(instance=label, error=redact(failure))
        elif not monitor.is_responding and order.version:
            operation.notes.append(f"{label} does not respond, and gets no requests until it has {order.version}.")
        elif cause := backend.registry.outdated.get(name):
            operation.notes.append(f"{label} gets no requests: {cause}")
    if order.version and not (order.is_replayable or _can_serve(backend, order.version, monitors)):
        operation.notes.append(f"All requests for {order.model} wait for that version. `kvferry weights --clear` ends that.")
    num_updated = sum(each.weight_name == order.version for each in monitors)
    if operation.results:
        operation.error = f"the update has failed on {', '.join(each.instance for each in operation.results[:_MAX_NAMED])}"
    elif order.is_replayable and not num_updated:  # The instances have left, or another call has put the previous version back.
        operation.error = f"no instance has loaded {order.version}"
    operation.summary = describe_progress(order.version, num_updated, len(monitors))
    if not order.version:
        operation.summary = f"any weights may serve {order.model}"


def _list_stranded(backend: ProxyBackend[Any], restored: WeightOrder) -> list[ProxyMonitor]:
    """Return the instances that a rollback has not returned to service."""
    stranded = []
    for monitor in backend.weights.list_instances(restored.model):
        name = monitor.client.name
        if not monitor.is_responding or backend.registry.is_engine_paused(name) or name in backend.registry.outdated:
            stranded.append(monitor)
    return stranded


def _describe_stranded(
    backend: ProxyBackend[Any],
    failed: WeightOrder,
    restored: WeightOrder,
    stranded: Sequence[ProxyMonitor],
    operation: pb.Operation,
) -> None:
    num_instances = len(backend.weights.list_instances(restored.model))
    verb = "is" if len(stranded) == 1 else "are"
    share = f"{len(stranded)} of {format_count(num_instances, 'instance')}"
    operation.summary = f"no instance has {failed.version}, and {share} {verb} out of service"
    for monitor in stranded:
        if failure := backend.weights.get_failure(restored, monitor.client.name):
            operation.notes.append(f"{monitor.instance.label} cannot go back to its previous weights: {redact(failure)}")
    operation.notes.append(RECOVERY)
