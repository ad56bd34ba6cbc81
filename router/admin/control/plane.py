"""The methods of AdminService that need only sidecars, and the log of the operations that they start."""

from __future__ import annotations

import asyncio
import logging
import secrets
import time
from collections.abc import Awaitable, Callable
from typing import Any

from google.protobuf.message import Message

from kvferry.common.redact import redact
from kvferry.common.waiting import shield
from kvferry.errors import CancelledByCallerError, InternalError, KvferryError, NotFoundError, OverloadedError
from kvferry.proto import admin_pb2 as pb
from kvferry.proto.codec.admin import METHODS
from kvferry.router.admin.control import actions, erasing, explain, placement, search, usage
from kvferry.router.admin.control.fleet import Fleet
from kvferry.router.admin.control.paging import take_page

log = logging.getLogger(__name__)

_Action = Callable[[Fleet, Any, pb.Operation], Awaitable[None]]

ACTIONS: dict[str, _Action] = {
    "PinPrefix": actions.pin,
    "UnpinPrefix": actions.unpin,
    "EvictPrefix": actions.evict,
    "MigratePrefix": actions.migrate,
    "DrainInstance": actions.drain,
    "EraseCache": erasing.erase,
}
_QUERIES: dict[str, Callable[[Fleet, Any], Awaitable[Message]]] = {
    "ExplainRequest": explain.explain_request,
    "GetBlockMap": placement.get_block_map,
    "ListHolds": usage.list_holds,
    "ListInstances": usage.list_instances,
    "ListPrefixes": placement.list_prefixes,
    "ListTenants": usage.list_tenants,
    "LocatePrefix": search.locate_prefix,
}
_MAX_OPERATIONS = 1000


class ControlPlane:
    """Runs methods by name, without checking rights. ``on_change`` is called when an operation starts and when it ends."""

    def __init__(self, fleet: Fleet, on_change: Callable[[pb.Operation], None] = lambda _: None) -> None:
        self._fleet = fleet
        self._on_change = on_change
        self._operations: dict[str, pb.Operation] = {}
        self._running: set[asyncio.Task[KvferryError | None]] = set()

    async def call(self, method: str, request: Any, caller: str = "") -> Message:
        """Return the method's response. Raises KvferryError."""
        if method in ACTIONS:
            build: Callable[..., Message] = METHODS[method].response.message
            return build(operation=await self.start(ACTIONS[method], request, caller))
        if method == "GetOperation":
            if request.id not in self._operations:
                raise NotFoundError(f"unknown operation {request.id!r}", hint="Ask the router that started it.", field="id")
            return pb.GetOperationResponse(operation=self._operations[request.id])
        if method == "ListOperations":
            response = pb.ListOperationsResponse()
            response.operations.extend(take_page(list(reversed(self._operations.values())), request, response))
            return response
        return await _QUERIES[method](self._fleet, request)

    async def close(self) -> None:
        """Stop the running operations. A sidecar finishes a drain or an erase by itself."""
        for task in self._running:
            task.cancel()
        await asyncio.gather(*self._running, self._fleet.statuses.close(), return_exceptions=True)

    async def start(self, action: _Action, request: Any, caller: str) -> pb.Operation:
        """Run an action as an operation, and wait for it unless the request has ``background``. Raises KvferryError."""
        if len(self._operations) >= _MAX_OPERATIONS:
            if not (oldest := next((each.id for each in self._operations.values() if each.state != "running"), None)):
                raise OverloadedError(f"{_MAX_OPERATIONS} operations are running", hint="Retry later.")
            del self._operations[oldest]
        operation = pb.Operation(
            id=secrets.token_hex(8),
            time=time.time(),
            action=action.__name__,
            caller=caller,
            state="running",
            instance=getattr(request, "instance", ""),
        )
        self._operations[operation.id] = operation
        self._on_change(operation)
        self._running.add(task := asyncio.create_task(self._run(action, request, operation)))
        task.add_done_callback(self._running.discard)
        if not getattr(request, "background", False) and (error := await shield(task)):
            raise error
        return operation

    async def _run(self, action: _Action, request: Message, operation: pb.Operation) -> KvferryError | None:
        error: KvferryError | None = CancelledByCallerError("the operation was interrupted by a shutdown")
        try:
            await action(self._fleet, request, operation)
            error = None
        except KvferryError as failure:
            error = failure
        except Exception as failure:
            log.exception("internal error in an operation")
            error = InternalError(f"{operation.action} failed", why=type(failure).__name__, hint="Please report this.")
        finally:
            if error is not None:
                operation.error = redact(str(error))
                operation.error_reason = error.reason.value
            operation.state = "failed" if operation.error else "succeeded"
            self._on_change(operation)
        return error
