"""What routers send each other about their requests. Other releases read these too, so only add fields with defaults."""

from __future__ import annotations

from msgspec import Struct


class Dispatch(Struct, omit_defaults=True):
    """A flight has started. Its ``number`` is unique in its router, and the fields from ``model`` on are those of its demand."""

    number: int
    prefill: str
    decode: str
    model: str
    engine: str
    prompt_tokens: int
    prompt_bytes: int
    hit_ratios: dict[str, float]
    stored_ratios: dict[str, float]
    aggregated: bool = False
    needs_handoff: bool = False
    streams: bool = True
    max_output_tokens: int = 0
    min_output_tokens: int = 0
    num_samples: int = 1
    adapter: str = ""
    num_media: int = 0
    stored_bytes_per_token: float = 0.0
    sibling_prefill: str = ""


class Report(Struct, array_like=True):
    """Progress of a flight: the name of the ``Flight`` method that was called, and its arguments after the time.

    An unknown count is -1. The reports that end a timed phase add the seconds since the dispatch, because a stall of the
    directory delays some reports and puts others into one batch.
    """

    number: int
    name: str
    values: tuple[float, ...]


class Route(Struct, array_like=True):
    """An entry of the routing history: these results of ``hash_prefixes`` went to these instances and data-parallel ranks.

    ``num_tokens`` is the prompt's length, and ``shorter`` has the prefixes that are too short for the history. Redis keeps
    entries as arrays, so the unused ``number`` holds its position.
    """

    prefixes: list[tuple[int, float]]
    names: tuple[str, ...]
    ranks: dict[str, int]
    number: int = 0
    num_tokens: int = 0
    shorter: list[tuple[int, float]] = []


class Batch(Struct):
    """A router's messages since its previous batch. Its batches are numbered, and ``sent_at`` is on its own clock.

    A router that has a secret sends its routes as ``encrypted_routes``.
    """

    router: str
    number: int
    sent_at: float
    dispatches: list[Dispatch]
    reports: list[Report]
    routes: list[Route]
    encrypted_routes: bytes = b""
