"""The router's aiohttp application: its components, its routes and its graceful shutdown."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
from collections.abc import Mapping
from functools import partial
from typing import Any

from aiohttp import HttpVersion11, web
from prometheus_client import CONTENT_TYPE_LATEST, generate_latest

from kvferry.clock import SystemClock
from kvferry.common.metrics import Metrics
from kvferry.common.supervisor import essential
from kvferry.config import RouterConfig
from kvferry.errors import NoWorkersError, UnknownModelError
from kvferry.kvstore.directory import Directory
from kvferry.proto.codec.channels import Channels
from kvferry.router.admin import page, views
from kvferry.router.admin.link_reports import export_link_metrics
from kvferry.router.admin.service import AdminService
from kvferry.router.admin.transports import create_http_route
from kvferry.router.admin.watch import Watch
from kvferry.router.api.auth import Authenticator, StateKeys, get_engine_headers, get_principal, has_role
from kvferry.router.api.connections import ClientSite, announce_close
from kvferry.router.api.cors import Cors
from kvferry.router.api.encodings import check_encoding
from kvferry.router.api.errors import handle_errors, json_response
from kvferry.router.api.exchange import Admission
from kvferry.router.api.keys import KeyRole
from kvferry.router.api.request_ids import echo_request_id
from kvferry.router.api.tls import create_server_context
from kvferry.router.backends.combined import CombinedBackend
from kvferry.router.backends.proxy.adapters.routes import AdapterRoutes
from kvferry.router.backends.proxy.miss_sharing import PromptExchange
from kvferry.router.backends.proxy.native import NATIVE_RELAY, NativeRelay
from kvferry.router.cluster import Cluster
from kvferry.router.scheduling.plugins import create_policy
from kvferry.router.shared.saved import SavedTopics

log = logging.getLogger(__name__)

# How long the channel to a sidecar that is no longer announced stays open after its last call.
_UNLISTED_CHANNEL_SECONDS = 60.0
# How long aborted requests may take to send their errors.
_ABORT_SECONDS = 1.0


class Router:
    """One router. Create it inside a running event loop, call :meth:`serve`, then :meth:`close`."""

    def __init__(self, config: RouterConfig, directory: Directory, keys: StateKeys | None = None) -> None:
        clock = SystemClock()
        metrics = Metrics()
        self.authenticator = Authenticator(config, metrics, keys)
        self._tls = create_server_context(config.http_cert_file, config.http_key_file, metrics)
        channels = Channels(clock, idle_seconds=_UNLISTED_CHANNEL_SECONDS)
        policy = create_policy(config.placement, config.placement_plugin, config.tpot_objective)
        self.cluster = Cluster(directory, channels, clock, metrics, policy)
        self.cluster.cipher.list_secrets = self.authenticator.list_secrets
        self.cluster.catalog.expect((*config.expected_models, *config.scale_to_zero), config.engine.value)
        self.cluster.on_demand.names = frozenset(config.scale_to_zero)
        self.backend = CombinedBackend(self.cluster, config)
        for backend in (self.backend.vllm, self.backend.sglang):
            backend.weights.order_key = self.authenticator.state.order_key
            backend.withdrawals.order_key = self.authenticator.state.order_key
        self._prompts = PromptExchange(
            cipher=self.cluster.cipher, clock=self.cluster.clock, directory=self.cluster.directory, shared=self.cluster.shared
        )
        self.backend.vllm.misses.history = self._prompts.history
        self.backend.sglang.misses.history = self._prompts.history
        self.backend.reference.misses.history = self._prompts.history
        self._admission = Admission(
            config,
            catalog=self.cluster.catalog,
            clock=self.cluster.clock,
            gate=self.cluster.gate,
            ids=self.cluster.ids,
            metrics=self.cluster.metrics,
            registry=self.cluster.registry,
        )
        self.admin = AdminService(config, self._admission, self.backend, self.authenticator.get_audit_key)
        self.admin.has_admin_key = self.authenticator.has_admin_key
        self._watch = Watch(self.cluster.registry, channels, clock, metrics)
        self._stop_seconds = config.choose_stop_seconds()
        self._keep_alive_seconds = config.keep_alive_timeout
        self._stopping = asyncio.Event()
        cors = Cors(config.allowed_origins)
        preflight = [cors.answer_preflight] if config.allowed_origins else []
        self.application = web.Application(middlewares=[handle_errors, *preflight, self.authenticator.check, check_encoding])
        self.application[NATIVE_RELAY] = NativeRelay(metrics)
        self.application.on_response_prepare.append(cors.add_headers)
        self.application.on_response_prepare.append(announce_close)
        self.application.on_response_prepare.append(echo_request_id)
        for endpoint in self.backend.endpoints:
            self.application.router.add_route(endpoint.method, endpoint.path, partial(self._admission.serve, endpoint))
        self._adapter_routes = [
            AdapterRoutes(each, catalog=self.cluster.catalog, peers=self.cluster.peers, registry=self.cluster.registry)
            for each in (self.backend.vllm, self.backend.sglang)
        ]
        for routes in self._adapter_routes:
            self.application.add_routes(routes.create_routes())
        self.application.add_routes(
            [
                web.get("/v1/models", self._get_models),
                web.get("/v1/models/{name:.*}", self._get_models),
                web.delete("/v1/models/{name:.*}", self._delete_model),
                web.get("/health", self._get_health),
                web.get("/ready", self._get_ready),
                web.get("/metrics", self._get_metrics),
                web.get("/admin/state.json", self._get_state),
                create_http_route(self.admin),
                *page.create_routes(),
            ]
        )
        for path in dict.fromkeys([resource.canonical for resource in self.application.router.resources()]):
            if not path.startswith("/v1/models"):
                self.application.router.add_route("*", f"{path}/", _redirect_without_slash)
        self.application.router.add_get("/", page.redirect_to_dashboard)
        for path in self.backend.list_refused_paths():
            self.application.router.add_route("*", path, partial(self._refuse, path))

    def restore_orders(self, saved: SavedTopics) -> None:
        """Continue with the orders and the audit log of this router's previous process. Raises ConfigError."""
        self.cluster.shared.restore(saved)
        for backend in (self.backend.vllm, self.backend.sglang):
            for order in backend.weights.list_all():
                if order.version:
                    log.info("%r is still wanted for %r; `kvferry weights --clear` ends that", order.version, order.model)
            for adapter in backend.adapters.list_wanted():
                if adapter.model in self.cluster.registry.known_models:  # A request for it can then start its model.
                    self.cluster.catalog.note_models(backend.engine, (adapter.model, adapter.name), (adapter.model,))

    @essential("the router's background work")
    async def watch_cluster(self) -> None:
        """Keep the registry current until cancelled. :meth:`serve` runs this itself."""
        async with asyncio.TaskGroup() as tasks:
            _ = tasks.create_task(self.cluster.shared.run())
            _ = tasks.create_task(self._prompts.run())
            _ = tasks.create_task(self.backend.vllm.adapters.run())
            _ = tasks.create_task(self.backend.sglang.adapters.run())
            _ = tasks.create_task(self.backend.vllm.weight_updater.run())
            _ = tasks.create_task(self.backend.sglang.weight_updater.run())
            _ = tasks.create_task(self.authenticator.watch_keys())
            _ = tasks.create_task(self.admin.run())
            _ = tasks.create_task(self.admin.track_savings())
            _ = tasks.create_task(self.admin.features.run())
            _ = tasks.create_task(self.admin.record_eraser.run())
            _ = tasks.create_task(self.admin.links.run())
            _ = tasks.create_task(self.admin.withdrawer.run())
            if self.admin.continuous_audit:
                _ = tasks.create_task(self.admin.continuous_audit.run())
            await self.cluster.run(self.backend)

    async def serve(self, listener: socket.socket) -> None:
        """Serve HTTP until :meth:`stop` is called and the requests in flight have finished or used up their grace period."""
        runner = web.AppRunner(self.application, handler_cancellation=True, shutdown_timeout=_ABORT_SECONDS)
        await runner.setup()
        await self.cluster.shared.sync_now()  # The first request must already avoid suspended pairs.
        site = ClientSite(runner, listener, self._tls, self._keep_alive_seconds)
        async with asyncio.TaskGroup() as tasks:
            watching = tasks.create_task(self.watch_cluster())
            try:
                await site.start()
                host, port = listener.getsockname()[:2]
                log.info("serving on %s://%s:%s", "https" if self._tls else "http", f"[{host}]" if ":" in host else host, port)
                await self._stopping.wait()
            finally:
                log.info("stopping: requests_in_flight=%d grace_seconds=%g", len(self._admission.running), self._stop_seconds)
                grace = asyncio.get_running_loop().call_later(self._stop_seconds, self._abort_requests, "--stop-seconds")
                await site.drain(self._stop_seconds + _ABORT_SECONDS)
                await runner.cleanup()
                grace.cancel()
                watching.cancel()

    def stop(self) -> None:
        """Stop accepting connections. A second call also aborts the requests in flight."""
        if self._stopping.is_set():
            self._abort_requests("second signal")
        self._stopping.set()

    def _abort_requests(self, cause: str) -> None:
        if num_running := len(self._admission.running):
            log.warning("aborting requests: requests_in_flight=%d cause=%s", num_running, cause)
        self._admission.abort_all()

    async def close(self) -> None:
        """Finish releasing the KV blocks of ended requests, then close all connections."""
        self.application[NATIVE_RELAY].close()
        for routes in self._adapter_routes:
            routes.close()
        self.cluster.trials.cancel_watches()
        await self.admin.close()
        await self.cluster.shared.sync_now()
        await self.cluster.close()
        await self.backend.close()

    async def _get_models(self, request: web.Request) -> web.Response:
        await self.cluster.wait_for_start(request.match_info.get("name", ""))
        status, body = await self._list_models(get_engine_headers(request))
        if status != 200 or not request.match_info.get("name"):
            return json_response(body, status)
        name = self.backend.resolve_model(request.match_info["name"])
        if card := next((card for card in body["data"] if card["id"] == name), None):
            return json_response(card)
        self.cluster.require_listing(name)
        if not body["data"]:
            raise NoWorkersError("no worker has been announced yet", hint="See /ready.")
        raise UnknownModelError(f"model: {name!r} does not exist", hint="See /v1/models.", field="model")

    async def _list_models(self, headers: Mapping[str, str]) -> tuple[int, dict[str, Any]]:
        """Add the models that are scaled to zero to the instances' lists, so that clients can still choose them."""
        at_zero = self.cluster.on_demand.list_at_zero()
        try:
            status, body = await self.backend.list_models(headers)
        except NoWorkersError:
            if not at_zero:
                raise
            status = 200
            body = {"object": "list", "data": []}
        if status == 200:
            listed = {card["id"] for card in body["data"]}
            for name in sorted(set(at_zero) - listed):
                body["data"].append({"id": name, "object": "model", "created": 0, "owned_by": "kvferry"})
        return status, body

    async def _refuse(self, path: str, _: web.Request) -> web.Response:
        raise self.backend.explain_refusal(path)

    async def _delete_model(self, request: web.Request) -> web.Response:
        get_principal(request).require(KeyRole.ADMIN)
        name = request.match_info["name"]
        await self.cluster.shared.sync_now()
        self.cluster.catalog.forget(name)
        log.info("an operator has retired the model %r", name)
        await self.cluster.shared.sync_now()
        return json_response({"id": name, "object": "model", "deleted": True})

    async def _get_health(self, _: web.Request) -> web.Response:
        return json_response({"status": "ok"})

    async def _get_ready(self, request: web.Request) -> web.Response:
        if not has_role(request, KeyRole.VIEWER):  # The details take time in a large fleet, and probes are frequent.
            is_ready = self.cluster.is_ready()
            return json_response({"ready": is_ready}, 200 if is_ready else 503)
        body = views.readiness(self.cluster.registry, self.cluster.directory_error, self.cluster.peers.sum_work())
        body["ready"] = self.cluster.is_ready()
        body["warnings"] += self.cluster.shared.faults.warnings
        body["warnings"] += self.admin.withdrawer.list_warnings()
        body["warnings"] += self.cluster.peers.list_loop_warnings()
        return json_response(body, 200 if body["ready"] else 503)

    async def _get_metrics(self, request: web.Request) -> web.StreamResponse:
        node_metrics, pools = await self._watch.scrape()
        await self.admin.update_savings_in_slices(await self.admin.fleet.group_in_slices(pools))
        await asyncio.sleep(0)
        self.cluster.gate.update_gauges(self.cluster.peers.sum_work())
        self.admin.update_gauges()
        export_link_metrics(self.admin.links.tracker, self.cluster.metrics)
        await asyncio.sleep(0)
        views.count_nodes(self.cluster.registry, self.cluster.metrics)
        await asyncio.sleep(0)
        own_metrics = generate_latest(self.cluster.metrics.registry)
        response = web.StreamResponse(headers={"content-type": CONTENT_TYPE_LATEST})
        if request.version < HttpVersion11:  # Without chunks, only closing the connection ends the body.
            response.force_close()
        if request.method == "HEAD":
            return response
        with contextlib.suppress(ConnectionError):
            await response.prepare(request)
            await response.write(own_metrics)
            for chunk in node_metrics.list_chunks():
                await response.write(chunk)
                await asyncio.sleep(0)
        return response

    async def _get_state(self, _: web.Request) -> web.Response:
        statuses = await self._watch.answers()
        peers = self.cluster.peers
        body = views.state(
            self.cluster.registry, statuses, peers.count_requests(), self.cluster.directory_error, peers.sum_work()
        )
        return json_response(body, headers={"cache-control": "no-store"})


async def _redirect_without_slash(request: web.Request) -> web.Response:
    """Redirect to a relative URL, which keeps a prefix that an ingress has stripped."""
    path, separator, query = request.rel_url.raw_path_qs.partition("?")
    return web.Response(status=307, headers={"location": f"../{path.rstrip('/').rpartition('/')[2]}{separator}{query}"})
