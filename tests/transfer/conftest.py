"""Pairs of ends for the conformance suite of the native API."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from tests.transfer.native.native_rig import PATHS, Pair, Side

MakePair = Callable[..., Pair]


@pytest.fixture(params=PATHS)
def path(request: pytest.FixtureRequest) -> Any:
    return request.param


@pytest.fixture
def make_pair(path: str) -> Iterator[MakePair]:
    """Makes connected pairs; they are closed at the end."""
    made: list[Pair] = []

    def make(
        size: int = 1 << 20, *, target_size: int | None = None, copy_threads: int = 0, connect: bool = True, **options: Any
    ) -> Pair:
        """``copy_threads``: of the target."""
        pair = Pair(path, Side(size), Side(target_size or size, copy_threads))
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


@pytest.fixture
def side() -> Iterator[Side]:
    """One end alone, with a region of 1 MiB."""
    made = Side(1 << 20)
    yield made
    made.close()
