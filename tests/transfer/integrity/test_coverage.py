"""Coverage against a set of cells."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvferry.errors import ProtocolError
from kvferry.handoff import PagesReady
from kvferry.transfer.integrity.coverage import Coverage
from tests.transfer.layouts import cells, spans


@given(st.lists(spans(4, 30), max_size=40))
def test_kv_pages_reported_twice_in_one_transfer_are_refused(offered: list[PagesReady]) -> None:
    coverage = Coverage(4)
    taken = set[tuple[int, int]]()
    for span in offered:
        if taken & cells(span):
            with pytest.raises(ProtocolError, match="duplicate pages"):
                coverage.claim(span)
        else:
            coverage.claim(span)
            taken |= cells(span)
        coverage.check_invariants()
        assert coverage.cells == len(taken)
        assert coverage.find_end(0) == next(end for end in range(31) if not cells(PagesReady(0, 4, end, 1)) <= taken)


@given(st.lists(spans(4, 4), max_size=30), st.integers(0, 3), st.integers(1, 4))
def test_layer_counts_as_complete_only_if_all_earlier_layers_are_complete(
    offered: list[PagesReady], first: int, count: int
) -> None:
    coverage = Coverage(4)
    taken = set[tuple[int, int]]()
    wanted = range(first, min(first + count, 4))
    for span in (replace(span, tokens=1) for span in offered):
        if span.first_token in wanted and not taken & cells(span):
            coverage.claim(span)
            taken |= cells(span)
        whole = [all((layer, token) in taken for token in wanted) for layer in range(4)]
        assert coverage.whole_layers(wanted.start, wanted.stop) == (whole.index(False) if False in whole else 4)


@given(st.permutations(range(30)))
def test_tokens_received_one_by_one_in_any_order_merge_into_one_interval(order: list[int]) -> None:
    coverage = Coverage(2)
    for token in order:
        coverage.claim(PagesReady(0, 2, token, 1))
    coverage.check_invariants()
    assert coverage._intervals == [(0, 30)]
