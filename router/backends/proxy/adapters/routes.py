"""Serves an engine's routes that load and unload an adapter. They bypass admission, so that they also work under overload."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from aiohttp import web
from msgspec.structs import replace

from kvferry.common.logs import shown
from kvferry.common.pacing import gather_paced
from kvferry.common.protocol.adapters import MAX_ADAPTERS, MAX_BODY_BYTES, VERSION_HEADER
from kvferry.common.waiting import shield
from kvferry.errors import InvalidRequestError, KvferryError, NotFoundError, NoWorkersError
from kvferry.router.admission.peers import Peers
from kvferry.router.api.auth import get_engine_headers, get_principal
from kvferry.router.api.errors import error_response, json_response, plain_error_response
from kvferry.router.api.headers import filter_headers
from kvferry.router.api.keys import KeyRole
from kvferry.router.backends.proxy.adapters import calls, sagemaker
from kvferry.router.backends.proxy.adapters.plan import Order, Result, choose_model, choose_response
from kvferry.router.backends.proxy.backend import ProxyBackend
from kvferry.router.backends.proxy.monitor import ProxyMonitor
from kvferry.router.fleet.catalog import Catalog
from kvferry.router.fleet.instances import ANY_MODEL, VLLM
from kvferry.router.fleet.registry import Registry
from kvferry.router.payloads import bodies
from kvferry.router.shared.state import SPREAD_SECONDS

audit = logging.getLogger("kvferry.audit")

_NO_SUCH_ROUTE = b'{"detail":"Not Found"}'


class AdapterRoutes:
    """Passes an operator's call to all ready instances of a model, and responds as one engine would."""

    def __init__(self, backend: ProxyBackend[Any], *, catalog: Catalog, peers: Peers, registry: Registry) -> None:
        self._backend = backend
        self._catalog = catalog
        self._peers = peers
        self._registry = registry
        self._keeper = backend.adapters
        self._running: set[asyncio.Task[web.Response]] = set()

    def create_routes(self) -> list[web.RouteDef]:
        engine = self._backend.engine
        routes = [web.post(calls.get_path(engine, is_load=each), partial(self._serve, is_load=each)) for each in (True, False)]
        if engine == VLLM:
            routes.append(web.post(sagemaker.LOAD_PATH, partial(self._serve_sagemaker, is_load=True)))
            routes.append(web.delete(sagemaker.UNLOAD_PATH, partial(self._serve_sagemaker, is_load=False)))
        return routes

    def close(self) -> None:
        for task in self._running:
            task.cancel()

    async def _serve(self, request: web.Request, *, is_load: bool) -> web.Response:
        get_principal(request).require(KeyRole.ADMIN)
        body = bodies.read(await _read_body(request))
        return await self._run(request, body, is_load=is_load)

    async def _serve_sagemaker(self, request: web.Request, *, is_load: bool) -> web.Response:
        get_principal(request).require(KeyRole.ADMIN)
        if is_load:
            raw = await _read_body(request)
            body = sagemaker.translate_load(bodies.read(raw) if raw else request.query)
        else:
            body = {"lora_name": request.match_info["adapter_name"]}
        response = await self._run(request, body, is_load=is_load)
        if response.status != 200:
            return response
        confirmation = sagemaker.confirm(body["lora_name"], request.headers, is_load=is_load)
        return web.Response(body=confirmation, content_type="text/plain", charset="utf-8")

    async def _run(self, request: web.Request, body: dict[str, Any], *, is_load: bool) -> web.Response:
        principal = get_principal(request)
        headers = dict(filter_headers(get_engine_headers(request)))
        headers.pop(VERSION_HEADER, None)
        # The call goes on if its client leaves, because the engines finish their parts too.
        task = asyncio.create_task(self._call_and_log(body, headers, principal.name, is_load=is_load))
        self._running.add(task)
        task.add_done_callback(self._running.discard)
        response = await shield(task)
        if response.status == 200 and self._peers.has_any():  # The caller's next request may reach another router.
            await asyncio.sleep(SPREAD_SECONDS)
        return response

    async def _call_and_log(self, body: dict[str, Any], headers: dict[str, str], caller: str, *, is_load: bool) -> web.Response:
        try:
            response = await self._call(body, headers, is_load=is_load)
        except KvferryError as error:
            response = error_response(error)
        action = "load_adapter" if is_load else "unload_adapter"
        audit.info("%s", shown(did=action, status=response.status, by=caller, adapter=str(body.get("lora_name"))))
        return response

    async def _call(self, body: dict[str, Any], headers: dict[str, str], *, is_load: bool) -> web.Response:
        name = body.get("lora_name")
        ready = self._keeper.list_ready()
        if ready:
            headers = ready[0].client.key.get_headers() | headers
        if not isinstance(name, str):  # The engine refuses this in its own words.
            self._require_any(ready)
            return self._pass_on(await calls.post(ready[0], bodies.write(body), headers, is_load=is_load))
        if not (name and name.isprintable()):
            raise InvalidRequestError("lora_name: must be one or more printable characters", field="lora_name")
        if is_load and not self._keeper.has_room(name):
            what = f"the router manages at most {MAX_ADAPTERS} adapters"
            raise InvalidRequestError(what, hint="Reuse a name. An unloaded one counts for a day.", field="lora_name")
        async with self._keeper.hold(name):
            await gather_paced(partial(calls.refresh, headers=headers), ready)
            order = self._build_order(name, body, is_load=is_load)
            targets = self._keeper.list_ready(order.model)
            is_listed = any(name in each.adapter_paths for each in targets)
            if not (is_load or is_listed) and self._keeper.is_wanted(name):
                return self._withdraw(order)
            self._require_any(targets)
            is_inplace = is_load and self._backend.engine == VLLM and bodies.is_set(body, "load_inplace")
            return self._pass_on(await self._apply(order, targets, headers, is_inplace=is_inplace))

    def _build_order(self, name: str, body: dict[str, Any], *, is_load: bool) -> Order:
        previous = self._keeper.get_order(name)
        instances = [record.instance for record in self._registry.records.values()]
        owners = {each.models[0] for each in instances if name in each.models}
        if previous and previous.is_loaded:
            owners.add(previous.model)
        requested = body.pop("model", None)
        if not is_load and previous and previous.is_loaded and requested is not None:
            self._check_owner(requested, previous)
        model = choose_model(requested, self._list_bases(), owners, is_load=is_load)
        version = max(time.time_ns() // 1000, previous.version + 1 if previous else 0)
        path = str(body.get("lora_path")) if is_load else ""
        return Order(name, model, version, is_load, bodies.write(body), path)

    def _check_owner(self, requested: object, order: Order) -> None:
        if self._list_bases().get(str(requested)) != order.model:
            raise InvalidRequestError(f"model: the adapter belongs to {order.model!r}", hint="Omit the field.", field="model")

    def _list_bases(self) -> dict[str, str]:
        """Return the engine's base models by each of their names, including those that have no instances at present."""
        known = self._registry.known_models.values()
        bases = {each.base: each.base for each in known if each.engine == self._backend.engine and not each.is_unloaded}
        for monitor in self._keeper.list_ready():
            bases |= dict.fromkeys(monitor.cache.models, monitor.instance.models[0])
        return bases or {ANY_MODEL: ANY_MODEL}

    async def _apply(
        self, order: Order, targets: Sequence[ProxyMonitor], headers: Mapping[str, str], *, is_inplace: bool
    ) -> Result:
        """Send an order to ``targets``, and record it if any accepts it. Raises PeerUnavailableError if only some do."""
        outdated = {each for each in targets if self._keeper.is_outdated(each, order.name)}
        if order.is_loaded and not is_inplace:
            for monitor in targets:
                if monitor.adapter_paths.get(order.name, order.path) != order.path and monitor not in outdated:
                    # The name is taken, so this instance refuses. The others must not get different weights under it.
                    return await calls.post(monitor, order.body, headers, is_load=True)

        async def send(monitor: ProxyMonitor) -> Result:
            return await calls.send_order(monitor, order, headers, replaces=monitor in outdated and not is_inplace)

        results = dict(zip(targets, await gather_paced(send, targets), strict=True))
        accepted = [monitor for monitor, result in results.items() if result.status == 200]
        done = []
        failed = []
        for monitor, result in results.items():
            had_nothing_to_do = order.is_met(monitor.adapter_paths) and not is_inplace and monitor not in outdated
            if result.status == 200 or (result.status and had_nothing_to_do):
                done.append(result)
            else:
                failed.append(result)
        if accepted:
            listed_path = accepted[0].adapter_paths.get(order.name, order.path)
            self._keeper.record(replace(order, path=listed_path), {each.instance for each in done})
        return choose_response(order, done, failed)

    def _withdraw(self, order: Order) -> web.Response:
        """Unload an adapter that no ready instance has, as when its pool is scaled to zero."""
        self._keeper.record(order, done=())
        with contextlib.suppress(KvferryError):
            self._catalog.forget(order.name)
        return json_response({"success": True})

    def _require_any(self, targets: Sequence[ProxyMonitor]) -> None:
        if targets:
            return
        engine = self._backend.engine
        engines = {each.engine for each in self._registry.known_models.values()}
        if engines and engine not in engines:
            hint = "vLLM has /v1/load_lora_adapter and /adapters, and SGLang has /load_lora_adapter."
            raise NotFoundError(f"this route is for {engine}, which the fleet does not run", hint=hint)
        raise NoWorkersError("no instance of the adapter's model is ready", hint="See /ready, and retry.")

    def _pass_on(self, result: Result) -> web.Response:
        if not result.status:
            raise NoWorkersError("an instance did not respond", why=result.describe(), hint="Repeat the call.")
        if result.status == 401:  # The engine's own body would seem to be about the router's admin key.
            setting = "--engine-api-key-file" if self._backend.engine == VLLM else calls.SGLANG_KEY_VARIABLE
            message = f"{result.describe()}. Give the router the engine's key in {setting}."
            return plain_error_response(401, message, "invalid_api_key")
        if result.body == _NO_SUCH_ROUTE and self._backend.engine == VLLM:
            hint = "Start vLLM with --enable-lora and VLLM_ALLOW_RUNTIME_LORA_UPDATING=1."
            raise NotFoundError("the instances do not change adapters at run time", why=result.describe(), hint=hint)
        headers = {"content-type": result.content_type or "text/plain; charset=utf-8"}
        return web.Response(status=result.status, body=result.body, headers=headers)


async def _read_body(request: web.Request) -> bytes:
    return await request.clone(client_max_size=MAX_BODY_BYTES).read()
