"""Integer digests of a prompt's KV, and their sums over an instance's ranks. Pure.

Each row of each head and layer has a hash of 32 bits. A long prompt has too many of them to send, so ranks report two sums:
one for each row over the layers, which shows whether any range of tokens is equal, and one for each layer over spans of rows,
which shows in which layer it differs. Sums can be added, so they do not depend on how ranks divide layers and tokens.
"""

from __future__ import annotations

import base64
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

MIN_SPAN_TOKENS = 16

Sums = NDArray[np.uint32]
Mask = NDArray[np.bool_]
Name = tuple[str, str]
"""Identifies a KV tensor by the names of its layer and of the tensor within that layer."""


class Kind(NamedTuple):
    """A kind of KV that a group of layers caches, such as attention KV or a recurrent state.

    Attributes:
        group: Its name for users, such as "attention".
        row_tokens: The tokens per row. Rows are numbered from the start of the prompt.
        is_state: Whether a row is the state after its token, of which only the last is copied.
        is_stored: False if only hand-offs copy it.
    """

    group: str
    row_tokens: int = 1
    is_state: bool = False
    is_stored: bool = True


@dataclass(frozen=True, slots=True, eq=False)
class Digests:
    """One rank's hashes of consecutive rows of a prompt's KV. A row is the KV of one token or of a fixed group of tokens.

    Attributes:
        first_head: Counted over the whole model. Ranks that replicate a head give it the same number.
        shard: Tells apart the ranks that divide a head's tokens. The rows of the others count as zero.
        is_arrival: Whether the rows were read before the instance computed on them.
        edges: The first row of each span, and then the end of the last.
        by_row: The hashes summed over the layers, with the shape ``[rows, heads]``.
        by_layer: The hashes summed over each span of rows, with the shape ``[names, spans, heads]``.
    """

    kind: Kind
    rank: int
    first_head: int
    shard: int
    is_arrival: bool
    names: tuple[Name, ...]
    edges: tuple[int, ...]
    by_row: Sums
    by_layer: Sums

    @property
    def rows(self) -> range:
        return range(self.edges[0], self.edges[-1])

    def encode(self) -> dict[str, Any]:
        return self.kind._asdict() | {
            "rank": self.rank,
            "first_head": self.first_head,
            "shard": self.shard,
            "is_arrival": self.is_arrival,
            "names": [list(name) for name in self.names],
            "edges": list(self.edges),
            "by_row": encode_integers(self.by_row),
            "by_layer": encode_integers(self.by_layer),
        }

    @staticmethod
    def decode(fields: Mapping[str, Any]) -> Digests:
        """Parse the output of :meth:`encode`. Raises ValueError, KeyError or TypeError if it is malformed."""
        kind = Kind(str(fields["group"]), int(fields["row_tokens"]), bool(fields["is_state"]), bool(fields["is_stored"]))
        names = tuple((str(layer), str(tensor)) for layer, tensor in fields["names"])
        edges = tuple(map(int, fields["edges"]))
        if kind.row_tokens < 1 or not names or len(edges) < 2 or edges[0] < 0 or list(edges) != sorted(set(edges)):
            raise ValueError("digests need layers and ascending rows")
        by_row = decode_integers(fields["by_row"]).reshape(edges[-1] - edges[0], -1)
        by_layer = decode_integers(fields["by_layer"]).reshape(len(names), len(edges) - 1, by_row.shape[1])
        rank = int(fields["rank"])
        first_head = int(fields["first_head"])
        return Digests(kind, rank, first_head, int(fields["shard"]), bool(fields["is_arrival"]), names, edges, by_row, by_layer)


def encode_integers(values: NDArray[np.integer]) -> str:
    return base64.b64encode(values.astype("<u4", copy=False).tobytes()).decode()


def decode_integers(text: str) -> Sums:
    return np.frombuffer(base64.b64decode(text, validate=True), "<u4")


@dataclass(frozen=True, slots=True)
class Replica:
    """The digests of one complete copy of a KV head in an instance, which may be spread over several ranks.

    Attributes:
        shares: The digests of each rank that has some of its layers or tokens. Within a share, later ones replace earlier ones.
    """

    head: int
    shares: tuple[list[Digests], ...]

    @property
    def names(self) -> frozenset[Name]:
        return frozenset[Name]().union(*(share[0].names for share in self.shares))

    def sum_layers(self, rows: range) -> tuple[Sums, Mask]:
        """Return the hash of each KV row, summed over all layers, and a mask of the rows that every rank has reported."""
        total = np.zeros(len(rows), np.uint32)
        is_complete = np.ones(len(rows), bool)
        for share in self.shares:
            values = np.zeros_like(total)
            is_known = np.zeros_like(is_complete)
            for each in share:
                start = max(rows.start, each.rows.start)
                stop = min(rows.stop, each.rows.stop)
                if start < stop:
                    column = each.by_row[:, self.head - each.first_head]
                    values[start - rows.start : stop - rows.start] = column[start - each.rows.start : stop - each.rows.start]
                    is_known[start - rows.start : stop - rows.start] = True
            total += values
            is_complete &= is_known
        return total, is_complete

    def find(self, row: int) -> list[Digests]:
        """Return each rank's latest digests that cover a KV row."""
        found = []
        for share in self.shares:
            found += [each for each in share if row in each.rows][-1:]
        return found


def list_replicas(digests: Iterable[Digests]) -> dict[tuple[Kind, int], list[Replica]]:
    """Group the ranks' digests into the complete copies of each KV head, keyed by the kind of KV and the head's number."""
    heads: dict[tuple[Kind, int], dict[object, dict[int, list[Digests]]]] = {}
    for each in sorted(digests, key=lambda each: (each.rank, each.is_arrival)):
        for head in range(each.first_head, each.first_head + each.by_row.shape[1]):
            shares = heads.setdefault((each.kind, head), {})
            holders = shares.setdefault((each.names, each.shard), {})
            holders.setdefault(each.rank, []).append(each)
    replicas = {}
    for (kind, head), shares in heads.items():
        copies = [list(holders.values()) for holders in shares.values()]
        numbers = range(max(map(len, copies)))
        replicas[kind, head] = [Replica(head, tuple(each[number % len(each)] for each in copies)) for number in numbers]
    return replicas
