"""Pairs of ends for the conformance suite of the native API."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from tests.transfer.native.native_rig import FALLBACK, IMPLEMENTATIONS, PAIRS, PATHS, Pair, Side, implementation

MakePair = Callable[..., Pair]


# CI tests only the core against itself here. test_transfer_paths.py and `make test-fallback` hand off through the fallback.
_MARKS = (pytest.mark.slow, pytest.mark.extended)
_MARKED_PAIRS = [pytest.param(pair, marks=_MARKS if FALLBACK in pair else ()) for pair in PAIRS]


@pytest.fixture(params=_MARKED_PAIRS, ids=lambda pair: f"{pair[0]}_to_{pair[1]}")
def implementations(request: pytest.FixtureRequest) -> Any:
    return request.param


@pytest.fixture(params=PATHS)
def path(request: pytest.FixtureRequest) -> Any:
    return request.param


@pytest.fixture
def make_pair(implementations: tuple[str, str], path: str) -> Iterator[MakePair]:
    """Makes connected pairs; they are closed at the end."""
    made: list[Pair] = []

    def make(
        size: int = 1 << 20, *, target_size: int | None = None, copy_threads: int = 0, connect: bool = True, **options: Any
    ) -> Pair:
        """``copy_threads``: of the target."""
        initiator, target = map(implementation, implementations)
        pair = Pair(path, Side(initiator, size), Side(target, target_size or size, copy_threads))
        made.append(pair)
        if connect:
            pair.connect(**options)
        return pair

    yield make
    for pair in made:
        pair.close()


@pytest.fixture
def pair(make_pair: MakePair) -> Pair:
    """Each end has a region of 1 MiB; no window is open."""
    return make_pair()


@pytest.fixture(params=IMPLEMENTATIONS)
def module(request: pytest.FixtureRequest) -> Any:
    return implementation(request.param)


@pytest.fixture
def side(module: Any) -> Iterator[Side]:
    """One end alone, with a region of 1 MiB."""
    made = Side(module, 1 << 20)
    yield made
    made.close()
