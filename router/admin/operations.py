"""The actions that any router has started, so that their progress can be followed through any other."""

from __future__ import annotations

from collections.abc import Callable

from msgspec import Struct

from kvferry.errors import NotFoundError, Reason
from kvferry.proto import admin_pb2 as pb
from kvferry.router.admin.control.paging import take_page
from kvferry.router.admission.peers import Peers
from kvferry.router.shared.state import DAY, SharedState

_MAX_OPERATIONS = 1000


class _Entry(Struct):
    router: str
    operation: bytes


class OperationLog:
    """``on_foreign_end`` gets each operation that another router has finished."""

    def __init__(self, on_foreign_end: Callable[[pb.Operation], None], *, peers: Peers, shared: SharedState) -> None:
        self._shared = shared
        self._peers = peers
        self._on_foreign_end = on_foreign_end
        self._running: dict[str, pb.Operation] = {}
        self._topic = self._shared.add_durable_topic("operations", _Entry, 30 * DAY, _MAX_OPERATIONS)
        self._topic.on_receive = self._receive
        self._shared.publishers.append(self._put_progress)

    def record(self, operation: pb.Operation) -> None:
        """Take note of an operation of this router that has started or ended. In between, its action updates it in place."""
        self._running[operation.id] = operation
        self._put_progress()
        if operation.state != "running":
            del self._running[operation.id]

    async def get(self, id_: str) -> pb.GetOperationResponse:
        """Raises NotFoundError."""
        self._put_progress()
        await self._shared.wait_for(lambda: self._topic.get(id_))
        if (entry := self._topic.get(id_)) is None:
            raise NotFoundError(f"unknown operation {id_!r}", hint="ListOperations has the recent ones.", field="id")
        return pb.GetOperationResponse(operation=self._describe(entry))

    def list_operations(self, request: pb.ListOperationsRequest) -> pb.ListOperationsResponse:
        self._put_progress()
        operations = sorted(map(self._describe, self._topic.read().values()), key=lambda each: -each.time)
        response = pb.ListOperationsResponse()
        response.operations.extend(take_page(operations, request, response))
        return response

    def _put_progress(self) -> None:
        for id_, operation in self._running.items():
            entry = _Entry(self._shared.router_id, operation.SerializeToString())
            if entry != self._topic.get(id_):
                self._topic.put(id_, entry)

    def _describe(self, entry: _Entry) -> pb.Operation:
        operation = pb.Operation.FromString(entry.operation)
        if operation.state == "running" and self._peers.has_stopped(entry.router):
            operation.state = "failed"
            operation.error = "the router that ran the operation has stopped reporting. Repeat the action."
            operation.error_reason = Reason.CANCELLED.value
        return operation

    def _receive(self, id_: str, _: _Entry | None) -> None:
        if entry := self._topic.get(id_):
            operation = self._describe(entry)
            if operation.state != "running":
                self._on_foreign_end(operation)
