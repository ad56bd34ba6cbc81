"""Checks requests for GPU-to-GPU KV transfers on the prefill sidecar, and classifies their failures. Pure (no I/O)."""

from __future__ import annotations

from functools import lru_cache

from kvferry.errors import (
    CancelledByCallerError,
    FingerprintMismatchError,
    KvferryError,
    LayoutMismatchError,
    PeerUnavailableError,
    Stage,
    StaleGrantError,
)
from kvferry.handoff import Ticket
from kvferry.layout import Layout
from kvferry.transfer.exchange import messages as m
from kvferry.transfer.exchange.reading import WHERE
from kvferry.types import DevicePath, Path

_MAX_PATTERN_BLOCKS = 4096
_MAX_LAYOUTS = 1024

read_layout = lru_cache(_MAX_LAYOUTS)(Layout.from_json)
"""Parses and memoizes the JSON layout of a KV cache that a rank makes available for GPU-to-GPU transfers."""


def find_obstacle(exposed: m.Exposed | None, request: m.Send, ticket: Ticket) -> str:
    """Return why a prefill rank cannot serve a request for a GPU-to-GPU transfer, or an empty string if it can."""
    if exposed is None or request.path not in exposed.paths:
        return "the sending rank does not offer it; see its device_path and its log"
    if request.pieces or request.is_redundant:
        return "the request is not for whole blocks"
    if request.view and (ticket.grant.cached_tokens, ticket.grant.tokens) != (0, _count_tokens(exposed, ticket)):
        return "the request is not for whole blocks"
    if not request.is_probe and request.token != exposed.token:
        return "the sending rank has restarted since its test pattern was verified"
    return ""


def make_pattern_offer(
    key: int, probe: m.Send, ticket: Ticket, block_tokens: int, spare: int, group: int = 0
) -> tuple[m.Offer, m.Pages, m.Resident]:
    """Return the messages that announce known test data as if it were a prompt's KV, to verify a GPU-to-GPU path.

    ``spare`` is the ID of the prefill rank's block that holds the test data. If the decode rank has larger blocks, that block is
    listed several times to fill one of them.
    """
    count = 1 if probe.view else min(_MAX_PATTERN_BLOCKS, -(-ticket.layout.block_tokens // block_tokens))
    offer = m.Offer(
        key,
        probe.name,
        (count,),
        probe.digest,
        probe.weight_version,
        has_all_tokens=True,
        keep_seconds=max(1.0, probe.seconds),
    )
    return offer, m.Pages(key, 0, count, m.PageState.ON_DEMAND), m.Resident(key, 0, (spare,) * count, ((spare,),) * group)


def is_path_failure(error: KvferryError) -> bool:
    """Return whether another path could succeed where a direct transfer has failed with ``error``."""
    return not isinstance(error, CancelledByCallerError | StaleGrantError | FingerprintMismatchError | LayoutMismatchError)


UNREACHABLE_SECONDS = 10.0
"""How long, at most, GPU-to-GPU transfers to a peer are avoided after RDMA could not connect to it.

The time can be short, because a retry fails at once while there is no route.
"""


def is_rdma_unreachable(error: KvferryError) -> bool:
    return error.where.stage is Stage.CONNECT and error.where.path is Path.RDMA


def make_path_error(path: DevicePath, why: str) -> KvferryError:
    return PeerUnavailableError(f"the direct path {path.value} has failed", where=WHERE, why=why)


def _count_tokens(exposed: m.Exposed, ticket: Ticket) -> int:
    return len(ticket.grant.blocks) * read_layout(exposed.layout).block_tokens
