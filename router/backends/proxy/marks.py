"""What the request path knows about audits. Pure."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Protocol

from kvferry.router.fleet.instances import Pair


@dataclass(slots=True)
class Mark:
    """Makes a request's instances sketch its KV.

    Attributes:
        id: The ID of the order, whose encoded form is ``fields``. Both are empty if the mark only places the request.
        only: The pair that must serve the request.
        ranks: By instance name, the data-parallel ranks of that pair, or else of the last attempt as far as they are known.
    """

    id: str
    fields: dict[str, Any]
    only: Pair | None = None
    ranks: dict[str, int] = field(default_factory=dict)


class Sampler(Protocol):
    """Sees each proxied request before it runs and after it has ended."""

    def start(self, request: Any) -> None: ...

    def finish(self, request: Any, tenant: str) -> None: ...
