"""Tracks the hand-offs for which a prefill rank expects another request. Pure (no I/O).

A load has no request open while it waits for its turn or for staging slots. If its receiver is lost then, there is no request
whose cancellation would free the KV. Both sidecars therefore remember such loads: the decode sidecar in case its rank exits, and
the prefill sidecar in case the channel closes.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Generic, TypeVar

from kvferry.transfer.exchange.messages import Renew, Request, Return, Send, Watch

T = TypeVar("T")

_MAX_HANDOFFS = 4096  # The KV of older ones is kept until it times out.


def announces_more(request: Request) -> bool:
    """Return whether a decode rank will follow this request with one for KV."""
    if type(request) is Send:
        return request.number + 1 < request.num_segments
    return type(request) is Watch or (type(request) is Renew and request.is_queued)


class Unfinished(Generic[T]):
    """Keeps a value for each hand-off and prefill rank whose latest request has announced more."""

    def __init__(self) -> None:
        self._values = OrderedDict[object, T]()

    def list_values(self) -> list[T]:
        return list(self._values.values())

    def note(self, request: Request, value: T, address: str = "") -> None:
        """Record a request to the sidecar at ``address``."""
        if self._values:
            self.forget(request, address)
        if announces_more(request):
            self._values[_identify(request, address)] = value
            if len(self._values) > _MAX_HANDOFFS:
                self._values.popitem(last=False)

    def forget(self, request: Request, address: str = "") -> None:
        if type(request) is not Return:  # The end of a NIXL read says nothing about further requests.
            self._values.pop(_identify(request, address), None)


def _identify(request: Request, address: str) -> object:
    """Leave out the reader, which not every request states. One reader's last request thus counts for all on its channel."""
    return address, request.name, request.local_rank, request.dp_rank, request.rank
