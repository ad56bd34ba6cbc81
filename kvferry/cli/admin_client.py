"""Connects a command to the control plane.

The router runs each call, and checks the key. On the router's host, that key comes from its state directory. With ``--daemon``,
with only a certificate, or if the router has no admin key, this process runs the same code against the sidecars.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import itertools
import json
import netrc
import os
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any, TypeVar
from urllib.parse import urlsplit

from google.protobuf import json_format
from google.protobuf.message import Message

from kvferry import security
from kvferry.clock import SystemClock
from kvferry.common.options import is_insecure
from kvferry.common.text_files import parse_secret, read_file
from kvferry.config.admin import AdminClientOptions, split_link
from kvferry.config.common import is_unset
from kvferry.errors import (
    ConfigError,
    InvalidRequestError,
    KvferryError,
    NotFoundError,
    PeerUnavailableError,
    ProtocolError,
    UnauthenticatedError,
    Where,
    error_class,
    read_reason,
)
from kvferry.launch.http import ask_nodes, get
from kvferry.proto import admin_pb2 as pb
from kvferry.proto.codec.admin import HTTP_PREFIX
from kvferry.proto.codec.channels import Channels
from kvferry.router.admin.control.fleet import Fleet
from kvferry.router.admin.control.paging import MAX_PAGE_SIZE
from kvferry.router.admin.control.plane import ControlPlane
from kvferry.router.api.keys import check_key
from kvferry.security.credentials import install
from kvferry.security.joining import join
from kvferry.security.local_routers import LocalRouter, choose_router, list_routers
from kvferry.security.state import ADMIN_KEY_FILE, StateDirectory
from kvferry.security.tokens import read_token

M = TypeVar("M", bound=Message)

_ROUTER_HINT = "Check the scheme, host and port of --router, with HTTPS also --http-ca-file, and that the router responds."
_PROXY_ERRORS = {
    403: "a proxy in front of it denies access",
    429: "a proxy limits the rate of calls",
    502: "a proxy cannot reach the router",
    503: "a proxy is overloaded or has no ready router",
    504: "a proxy timed out waiting for the router",
}
_HTTP_SECONDS = 60.0
_SECONDS_BY_METHOD = {"GetSession": 5.0, "AuditPrompt": 600.0}
_POLL_SECONDS = 0.1


class AdminClient:
    """Calls AdminService. The type of a request selects the method. Every call may raise KvferryError."""

    def __init__(self, send: Callable[[str, Message], Awaitable[Message]]) -> None:
        self._send = send

    async def call(self, request: Message, response_type: type[M]) -> M:
        response = await self._send(request.DESCRIPTOR.name.removesuffix("Request"), request)
        assert isinstance(response, response_type)  # noqa: S101
        return response

    async def list_all(self, request: Any, response_type: type[M], limit: float = float("inf")) -> M:
        """Return the pages of a listing merged into one response, stopping once it has ``limit`` entries."""
        merged = response_type()
        while True:
            request.page_size = int(max(1, min(limit, MAX_PAGE_SIZE)))
            page: Any = await self.call(request, response_type)
            merged.MergeFrom(page)
            request.page_token = page.next_page_token
            limit = limit - request.page_size
            if not request.page_token or limit <= 0:
                return merged

    async def follow(self, operation: pb.Operation, show: Callable[[pb.Operation], object]) -> pb.Operation:
        """Pass an operation's progress to ``show`` until it ends, and return its final state."""
        while True:
            show(operation)
            if operation.state != "running":
                return operation
            await asyncio.sleep(_POLL_SECONDS)
            operation = (await self.call(pb.GetOperationRequest(id=operation.id), pb.GetOperationResponse)).operation


class RouterApi:
    """The HTTP API of the router at ``url``. Raises ConfigError if the key or the CA file is unusable."""

    def __init__(self, url: str, options: AdminClientOptions) -> None:
        self._url, link_key = split_link(url)
        self._local = _find_local_router(self._url, is_default=is_unset(url))
        if self._local:
            self._url = self._local.url
        try:
            key = link_key or _read_key(options)
            if self._local and self._local.takes_admin_key and not key:
                key = StateDirectory.locate().read(ADMIN_KEY_FILE)
            self._headers = _build_credentials(self._url, key and check_key(key))
        except ValueError as error:
            source = f" in {options.admin_key_file}" if options.admin_key_file and not link_key else ""
            raise ConfigError(f"cannot use the admin key{source}", why=str(error)) from None
        try:
            self._tls = ssl.create_default_context(cafile=options.http_ca_file) if options.http_ca_file else None
        except OSError as error:
            raise ConfigError(f"cannot use --http-ca-file {options.http_ca_file}", why=str(error)) from None
        self.has_key = bool(key)
        self._key_hint = "Check the key in --router." if link_key else "Check --admin-key-file."

    def obtain_certificate(self) -> None:
        """Prepare for calls to sidecars: with the CA in the state directory or, away from the router, with ``KVFERRY_TOKEN``."""
        if security.get_credentials() is not None:
            return
        token = read_token(os.environ)
        if self._local and self._local.uses_ca:
            _act_as_administrator()
        elif token:
            install(join(token))
        elif not (self._local or is_insecure()):
            with contextlib.suppress(ConfigError):  # The sidecars' refusal explains more than a missing CA.
                _act_as_administrator()

    async def decides_access(self) -> bool:
        """Return whether actions must go through the router, so that omitting its key allows no more than a wrong key does."""
        if self.has_key:
            return await self.serves_admin_api()
        if security.get_credentials() is not None:
            return False
        session = await self._fetch_session()
        return session is not None and session.has_admin_key

    async def serves_admin_api(self) -> bool:
        """Return whether AdminService responds. Raises UnauthenticatedError for a wrong key."""
        return await self._fetch_session() is not None

    async def _fetch_session(self) -> pb.GetSessionResponse | None:
        try:
            session = await AdminClient(self.send).call(pb.GetSessionRequest(), pb.GetSessionResponse)
        except (PeerUnavailableError, ProtocolError):
            return None
        if self.has_key and not session.is_admin and session.name == "anonymous":
            raise UnauthenticatedError(f"the router at {self._url} does not accept the admin key")
        return session

    async def send(self, method: str, request: Message) -> Message:
        seconds = _SECONDS_BY_METHOD.get(method, _HTTP_SECONDS)
        body = await self._post(HTTP_PREFIX + method, json_format.MessageToDict(request), seconds)
        response: Message = getattr(pb, f"{method}Response")()
        return json_format.ParseDict(body, response, ignore_unknown_fields=True)

    async def list_targets(self) -> dict[str, str]:
        def read(node: dict[str, Any]) -> tuple[str, str]:
            return str(node["node"]), str(node["control"])

        return dict(await asyncio.to_thread(ask_nodes, self._url, read, self._headers, self._tls))

    async def tokenize(self, body: dict[str, Any]) -> Sequence[int]:
        try:
            return [int(token) for token in (await self._post("/tokenize", body, _HTTP_SECONDS))["tokens"]]
        except (ProtocolError, ValueError, KeyError, TypeError) as error:
            why = error.why if isinstance(error, ProtocolError) else "it returned no tokens"
            raise InvalidRequestError(f"the router at {self._url} could not tokenize the text", why=why) from error

    async def _post(self, path: str, request: object, seconds: float) -> dict[str, Any]:
        status, raw = await asyncio.to_thread(
            get, self._url + path, json.dumps(request).encode(), seconds, self._headers, self._tls
        )
        if status is None:
            raise PeerUnavailableError(f"cannot reach a router at {self._url}", why=raw.decode(), hint=_ROUTER_HINT)
        try:
            body = dict(json.loads(raw))
            if status == 200:
                return body
            if "reason" in body:
                raise error_class(read_reason(body["reason"]))(body["message"], hint=body["hint"])
            why = str(body["error"]["message"])
        except (ValueError, KeyError, TypeError):
            if status == 401:
                hint = "Put its login and password for this host into ~/.netrc with mode 600, or into the file that NETRC names."
                raise UnauthenticatedError(f"a proxy at {self._url} refused the call", hint=hint) from None
            why = f"HTTP status {status}: {_PROXY_ERRORS.get(status, 'the server is not a compatible kvferry router')}"
        if status in (401, 403):
            raise UnauthenticatedError(f"the router at {self._url} refused the call", why=why, hint=self._key_hint)
        if status == 405:  # A redirect turns a POST into a GET.
            hint = "If a proxy redirects this URL, such as to HTTPS, set --router to the new one."
            raise ProtocolError(f"{self._url}{path} failed", why=why, hint=hint)
        raise ProtocolError(f"{self._url}{path} failed", why=why)


def _act_as_administrator() -> None:
    from kvferry.security.issuer import Issuer  # Most commands need no certificate, and start faster without this.

    install(Issuer(StateDirectory.locate()).create_credentials(security.PeerRole.ADMIN))


def _find_local_router(url: str, *, is_default: bool) -> LocalRouter | None:
    try:
        return choose_router(list_routers(StateDirectory.locate()), url, is_default=is_default)
    except ConfigError:  # This user has no state directory.
        return None


def _read_key(options: AdminClientOptions) -> str:
    return parse_secret(read_file(options.admin_key_file)) if options.admin_key_file else options.admin_key


def _build_credentials(url: str, key: str) -> dict[str, str]:
    """Return the headers with the router's key, and with the password of a proxy if the netrc file names the URL's host."""
    try:
        login, _, password = netrc.netrc(os.environ.get("NETRC")).hosts[urlsplit(url).hostname or ""]
    except (OSError, ValueError, KeyError, netrc.NetrcParseError):
        return {"authorization": f"Bearer {key}"} if key else {}
    basic = base64.b64encode(f"{login}:{password}".encode()).decode()
    return {"authorization": f"Basic {basic}"} | ({"x-kvferry-key": key} if key else {})


@contextlib.asynccontextmanager
async def connect(router: RouterApi, daemons: Sequence[str], *, needs_admin: bool) -> AsyncIterator[AdminClient]:
    """Yield a client for the sidecars at the addresses ``daemons`` or, if there are none, for the router's cluster."""
    if not daemons and await (router.decides_access() if needs_admin else router.serves_admin_api()):
        yield AdminClient(router.send)
        return
    async with connect_directly(router, {} if daemons else await router.list_targets(), daemons) as client:
        yield client if daemons else AdminClient(partial(_send_with_fallback, client, router))


async def _send_with_fallback(sidecars: AdminClient, router: RouterApi, method: str, request: Message) -> Message:
    """Call the sidecars, and then the router if they do not know a request. Only routers know all of its IDs."""
    try:
        return await sidecars.call(request, Message)
    except NotFoundError:
        if method == "ExplainRequest":
            with contextlib.suppress(KvferryError):
                return await router.send(method, request)
        raise


@contextlib.asynccontextmanager
async def connect_directly(
    router: RouterApi, named: Mapping[str, str], daemons: Sequence[str] = ()
) -> AsyncIterator[AdminClient]:
    """Yield a client that calls sidecars itself: the gRPC targets in ``named``, and all pools of ``daemons``."""
    if not all(each.startswith("unix:") for each in (*named.values(), *daemons)):
        router.obtain_certificate()
    channels = Channels(SystemClock(), float("inf"))
    targets = dict(named)
    plane = ControlPlane(fleet := Fleet(channels, lambda: targets, router.tokenize))

    async def send(method: str, request: Message) -> Message:
        if method == "EraseCache" and not daemons:
            await _learn_of_unreached(fleet, router)
        return await plane.call(method, request)

    try:
        targets.update(await _identify(fleet, daemons))
        yield AdminClient(send)
    finally:
        await plane.close()
        await channels.close()


async def _learn_of_unreached(fleet: Fleet, router: RouterApi) -> None:
    """Give ``fleet`` the router's instances that have no control address, so that an erase reports them as unfinished."""
    if not await router.serves_admin_api():
        return
    listing = await AdminClient(router.send).list_all(pb.ListInstancesRequest(), pb.ListInstancesResponse)
    fleet.list_departed = lambda: [each.name for each in listing.instances if each.state == "gone"]
    fleet.list_unannounced = lambda: [each.name for each in listing.instances if not each.pools]


async def _identify(fleet: Fleet, daemons: Sequence[str]) -> dict[str, str]:
    """Return the targets of the given pools and their sidecars' stores by node name. Raises if none responds."""
    pools = await asyncio.gather(*(fleet.fetch_pool(each, each) for each in daemons))
    targets = {}
    errors: list[KvferryError] = [each.error for each in pools if each.error]
    if errors and len(errors) == len(pools):
        raise PeerUnavailableError(
            f"cannot reach a sidecar at {daemons[0]}",
            where=Where(peer=daemons[0]),
            why=errors[0].why or errors[0].what,
            hint="Use the HOST:PORT that the sidecar logs as control= at start-up.",
        )
    for pool in pools:
        if pool.status is None:
            targets[pool.control] = pool.control
            continue
        name = str(pool.status.info.address.node)
        (address, _, route) = pool.control.partition("#")
        actual = pool.status.info.control.partition("#")[2]  # A rank's route may lead to a pool that it shares.
        targets[name] = f"{address}#{actual}" if route and actual else pool.control
        if not route:
            targets |= await _find_stores(fleet, name, address)
    return targets


async def _find_stores(fleet: Fleet, name: str, address: str) -> dict[str, str]:
    """Return the targets of a sidecar's store pools. Each is named after its first rank, so their numbers can have gaps."""
    stores = {}
    for rank in itertools.count():
        if await fleet.has_pool(name, address, f"store{rank}"):
            stores[f"{name}.store{rank}"] = f"{address}#store{rank}"
        elif not await fleet.has_pool(name, address, f"rank{rank}"):
            break
    return stores
