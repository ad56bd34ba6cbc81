"""The state of one RDMA or NIXL transfer, and the requests that start it."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Hashable

from msgspec import Struct, field
from msgspec.structs import replace

from kvferry.transfer.exchange import messages as m
from kvferry.types import BlockId, DevicePath, RequestId
from kvferry.workers.handoff.credits import Credit, Sources
from kvferry.workers.handoff.direct.choice import PathChooser
from kvferry.workers.handoff.direct.dmabufs import Export
from kvferry.workers.handoff.memory import Copies
from kvferry.workers.handoff.receiver import Incoming

MIN_PROBE_SECONDS = 3.0
_MAX_PROBE_SECONDS = 10.0


class Attempt(Struct, eq=False):
    """One RDMA or NIXL transfer into a decode rank's cache.

    It carries either a request's KV, or known bytes that test the transfer path. A test writes to the first block that the KV
    will later fill.
    """

    load: Incoming
    credit: Credit
    chooser: PathChooser
    peers: Hashable
    path: DevicePath
    # The random ID of each prefill rank's registered KV cache. A changed ID reveals that the rank has restarted. The IDs are
    # learned from the probe transfer that tests the RDMA or NIXL path, so this is None for the probe itself.
    tokens: tuple[int, ...] | None
    number: int
    # Whether this RDMA or NIXL path passed a test transfer just before this attempt. If the path then fails anyway, it is
    # suspended instead of being tested again.
    is_verified: bool
    # Templates for the requests for KV to the prefill ranks. Before a request is sent, the transport (RDMA or NIXL) and the ID of
    # the prefill rank's registered KV cache are filled in.
    requests: Sources = ()
    sources: Sources = ()
    blocks: tuple[BlockId, ...] = ()
    num_cached: int = 0
    copies: Copies = field(default_factory=list)
    fill: int = 0
    posted_at: float = 0.0
    reads: dict[int, Callable[[], object]] = field(default_factory=dict)
    num_read: int = 0
    # If the sidecar connection is lost during the transfer, this is the KV cache's RDMA registration with that sidecar. The
    # attempt cannot end until the sidecar has dropped it, because RDMA writes may land until then.
    export: Export | None = None
    answer: m.Answer | None = None
    is_held: bool = False


def make_probes(attempt: Attempt) -> Sources:
    """Return the requests that ask the prefill ranks for one block of known bytes, to test an RDMA or NIXL path.

    They get a unique hand-off name, because each decode rank runs its own test.
    """
    name = RequestId(f"{attempt.load.name}#probe-{secrets.token_hex(8)}")
    one_block = {"num_blocks": 1, "num_cached": 0, "num_missing": (), "reader": 0, "num_readers": 1, "note": b"", "digest": b""}
    # The probe, which tests the RDMA or NIXL path, gets about a third of the KV load's timeout. That leaves the rest for
    # transferring the KV itself.
    seconds = min(_MAX_PROBE_SECONDS, max(MIN_PROBE_SECONDS, attempt.credit.sources[0][1].seconds / 3))
    limits = {"number": 0, "first_block": 0, "num_segments": 0, "seconds": seconds, "transfer_seconds": seconds}
    return tuple(
        (address, replace(request, name=name, early=True, path=attempt.path, is_probe=True, **one_block, **limits))
        for address, request in attempt.credit.sources
        if not request.is_redundant
    )


def make_requests(attempt: Attempt, tokens: tuple[int, ...]) -> Sources:
    """Return the requests that ask the prefill ranks for KV over RDMA or NIXL.

    They are sent before the prefill has ended, so their timeout includes the wait for the prefill.
    """
    watched = attempt.load.watched
    remaining = iter(tokens)
    seconds = max(attempt.credit.sources[0][1].seconds, watched[0][1].seconds if watched else 0.0)
    return tuple(
        [
            (address, request)
            if request.is_redundant
            else (
                address,
                replace(request, path=attempt.path, token=next(remaining), seconds=seconds, transfer_seconds=request.seconds),
            )
            for address, request in attempt.requests
        ]
    )


def identify_peers(credit: Credit) -> Hashable:
    return tuple([(at, each.dp_rank, each.rank, each.local_rank) for at, each in credit.sources if not each.is_redundant])


def name_peers(credit: Credit) -> str:
    return ", ".join(sorted({address for address, request in credit.sources if not request.is_redundant}))
