"""A blocking client of SGLang's bootstrap server, whose field ``rank_ip`` holds the kvferry address of each prefill rank."""

from __future__ import annotations

import json
import urllib.request
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from http.client import HTTPException
from itertools import product
from typing import Any

from kvferry.errors import KvferryError, LayoutMismatchError, PeerUnavailableError, ProtocolError
from kvferry.workers.sglang.constants import BACKEND
from kvferry.workers.sglang.handoff.pairing import Position

_CALL_SECONDS = 5.0


@dataclass(frozen=True, slots=True)
class PrefillInfo:
    """A prefill instance's ranks, as its bootstrap server lists them, or the ``error`` that makes the instance unusable.

    SGLang's own code reads the attributes ``dp_size`` and ``follow_bootstrap_room``, so they must keep these names.

    Attributes:
        addresses: The kvferry address of each rank, indexed by DP rank and then by (PP, CP, TP) rank.
        sizes: The instance's PP, CP and TP sizes.
        aux_sizes: The bytes that it sends of each metadata buffer, if it lacks the decode instance's draft model.
    """

    addresses: Sequence[Mapping[Position, str]] = ({},)
    follow_bootstrap_room: bool = True
    http_port: int = 0
    error: KvferryError | None = None
    sizes: Position = Position(1, 1, 1)  # noqa: RUF009
    aux_sizes: Sequence[int] | None = None

    @property
    def dp_size(self) -> int:
        return len(self.addresses)


def call(
    method: str, address: str, path: str, body: object = None, seconds: float = _CALL_SECONDS, key: str | None = None
) -> bytes:
    """Send a request to HOST:PORT, ignoring proxy variables. Raises PeerUnavailableError unless it succeeds."""
    headers = {"content-type": "application/json"} | ({"authorization": f"Bearer {key}"} if key else {})
    try:
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"http://{address}{path}", data, headers, method=method)
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=seconds) as response:
            return bytes(response.read())
    except (OSError, HTTPException, ValueError) as error:
        what = f"{method} {path.partition('?')[0]} failed at the prefill instance {address}"
        raise PeerUnavailableError(what, why=str(error)) from None


def is_behind(address: str, weight_version: str, key: str | None) -> bool:
    """Return whether the HTTP server at ``address`` is paused or has other weights. One that does not respond is neither."""
    try:
        call("GET", address, "/ready", key=key)
        return bool(json.loads(call("GET", address, "/model_info", key=key))["weight_version"] != weight_version)
    except PeerUnavailableError as error:
        return error.why.startswith("HTTP Error 503")
    except (ValueError, KeyError, TypeError):
        return False


def fetch_prefill_info(
    address: str, settings: Mapping[str, object], draftless_aux_sizes: Sequence[int] | None = None
) -> PrefillInfo:
    """Look up all ranks of the instance whose bootstrap server is at ``address``. It must have the given ``settings``.

    ``draftless_aux_sizes`` is a further acceptable value of ``aux_item_lens``, which shows that it has no draft model.
    """

    def get_route(dp_rank: int, rank: Position) -> Any:
        query = f"prefill_dp_rank={dp_rank}&target_tp_rank={rank.tp}&prefill_cp_rank={rank.cp}&target_pp_rank={rank.pp}"
        return json.loads(call("GET", address, f"/route?{query}"))

    try:
        summary = get_route(-1, Position(-1, -1, -1))
        aux_sizes = None
        if summary.get("aux_item_lens") == draftless_aux_sizes:
            aux_sizes = summary.pop("aux_item_lens", None)
        for name, ours in {"transfer_backend": BACKEND, **settings}.items():
            if summary.get(name, ours) != ours:
                why = f"{name}: prefill has {summary[name]}, decode has {ours}"
                return PrefillInfo(error=LayoutMismatchError(f"the prefill instance at {address} is incompatible", why=why))
        sizes = Position(summary["pp_size"], summary["attn_cp_size"], summary["attn_tp_size"])
        positions = [Position(*each) for each in product(*map(range, sizes))]
        ranks = [{each: get_route(dp, each)["rank_ip"] for each in positions} for dp in range(summary["dp_size"])]
        port = summary["prefill_http_port"]
        return PrefillInfo(ranks or ({},), summary["follow_bootstrap_room"], port, sizes=sizes, aux_sizes=aux_sizes)
    except KvferryError as error:
        return PrefillInfo(error=error)
    except (ValueError, KeyError, TypeError, AttributeError):
        return PrefillInfo(error=ProtocolError(f"{address} is not an SGLang bootstrap server"))
