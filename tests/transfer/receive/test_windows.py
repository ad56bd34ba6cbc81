"""The receiver's shortcuts agree with the general planner, and with handling each write by itself."""

from dataclasses import replace
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvferry.handoff import Grant, PagesReady
from kvferry.native.status import EndpointEvent, EventKind
from kvferry.transfer import native
from kvferry.transfer.receive.windows import WindowOpener
from kvferry.transfer.receiver import _TAG, _merge_writes
from tests.transfer.layouts import byte_offsets, sides


@given(made=sides(1), data=st.data())
def test_receiver_lets_the_sender_write_exactly_the_bytes_of_the_uncached_blocks(made, data):
    layout = replace(made[0][0].layout, windows=())
    blocks = made[0][0].blocks
    tokens = len(blocks) * layout.block_tokens
    cached = data.draw(st.integers(0, len(blocks) - 1)) * layout.block_tokens
    with mock.patch.object(native, "open_strided_window") as general, mock.patch.object(native, "open_block_window") as opened:
        WindowOpener(layout, 0).open(mock.Mock(spec=native.Endpoint), Grant(1, 1, "r", blocks, tokens, cached))
    if layout.layer_dims:
        *_, offsets, lengths, stride, num_planes = general.call_args.args
        runs = zip(offsets.tolist(), lengths.tolist(), strict=True)
    else:
        *_, table, first, num_blocks, size, num_planes = opened.call_args.args
        runs = [(block * size, size) for block in table[first:]]
        stride = num_blocks * size
    plane = [byte for start, size in runs for byte in range(start, start + size)]
    expected = byte_offsets(layout, blocks, PagesReady(layout.first_layer, layout.layers, cached, tokens - cached))
    assert sorted(byte + index * stride for index in range(num_planes) for byte in plane) == sorted(expected)


def write(*span, nbytes=None):
    return EndpointEvent(
        EventKind.ARRIVED, 1, 2, 3, _TAG.pack(*span), span[1] * span[3] * 8 if nbytes is None else nbytes, 0, b""
    )


def test_write_events_for_adjacent_tokens_and_layers_are_merged():
    assert _merge_writes([write(0, 2, 4, 4), write(0, 2, 8, 2), write(2, 1, 4, 6)]) == [write(0, 3, 4, 6)]


@pytest.mark.parametrize(
    "second",
    [
        write(0, 2, 0, 4),
        write(0, 2, 5, 4),
        write(0, 1, 4, 4),
        write(2, 2, 0, 3),
        write(0, 2, 4, 0),
        write(0, 2, 4, 4, nbytes=63),
        write(0, 2, 4, (1 << 32) - 1),
        write(0, 2, 4, 4)._replace(link=9),
        write(0, 2, 4, 4)._replace(window=9),
        write(0, 2, 4, 4)._replace(epoch=9),
        write(0, 2, 4, 4)._replace(kind=EventKind.QUIET),
    ],
)
def test_received_writes_are_not_merged_unless_they_are_contiguous_and_from_the_same_link(second):
    events = [write(0, 2, 0, 4), second]
    assert _merge_writes(events) == events
