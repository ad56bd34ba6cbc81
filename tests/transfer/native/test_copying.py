"""Checks the copies and checksums of the core against simple references."""

from __future__ import annotations

import numpy as np
import pytest
import xxhash
from hypothesis import given, settings
from hypothesis import strategies as st

from kvferry.transfer import native
from tests.transfer.native.native_rig import words

SIZE = 1 << 16


@st.composite
def extents(draw: st.DrawFn) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Generate disjoint destinations in any order, arbitrary sources, and lengths with or without a common factor."""
    count = draw(st.integers(0, 100))
    grain = draw(st.sampled_from([1, 1, 8, 64, 256]))
    rng = np.random.default_rng(draw(st.integers(0, 1 << 32)))
    cuts = np.sort(rng.choice(SIZE // grain, min(2 * count, SIZE // grain) // 2 * 2, replace=False))
    order = rng.permutation(len(cuts) // 2)
    to = cuts[::2][order] * grain
    lengths = ((cuts[1::2] - cuts[::2]) * grain)[order]
    lengths[: draw(st.integers(0, 3))] = 0
    of = (rng.random(len(to)) * ((SIZE - lengths) // grain + 1)).astype(np.int64) * grain
    return to.astype(np.uint64), of.astype(np.uint64), lengths.astype(np.uint64)


class TestCopy:
    @given(extents=extents(), threads=st.integers(1, 3))
    @settings(max_examples=60)
    def test_copy_matches_a_byte_by_byte_reference(self, extents: tuple[np.ndarray, ...], threads: int) -> None:
        to, of, lengths = extents
        src = np.random.default_rng(1).integers(0, 256, SIZE, dtype=np.uint8)
        dst = np.zeros(SIZE, dtype=np.uint8)
        expected = dst.copy()
        for a, b, n in zip(to.tolist(), of.tolist(), lengths.tolist(), strict=True):
            expected[a : a + n] = src[b : b + n]
        native.copy(dst, src, to, of, lengths, threads)
        np.testing.assert_array_equal(dst, expected)

    @pytest.mark.parametrize(
        ("to", "of", "length"), [(SIZE, 0, 1), (0, SIZE - 1, 2), (0, 0, SIZE + 1), ((1 << 64) - 1, 0, 2), (0, (1 << 64) - 8, 8)]
    )
    def test_copy_with_an_out_of_bounds_extent_copies_nothing(self, to: int, of: int, length: int) -> None:
        dst = np.zeros(SIZE, dtype=np.uint8)
        src = np.ones(SIZE, dtype=np.uint8)
        with pytest.raises(ValueError, match=r"."):
            native.copy(dst, src, words(0, to), words(0, of), words(8, length))
        with pytest.raises(ValueError, match=r"."):
            native.copy(dst, src, words(0), words(0, 1), words(8))
        assert not dst.any()

    def test_copy_refuses_arrays_that_are_not_flat_contiguous_bytes(self) -> None:
        good = np.zeros(100, dtype=np.uint8)
        one = words(1)
        for bad in (np.zeros(100, dtype=np.int32), np.zeros((10, 10), dtype=np.uint8), np.zeros(200, dtype=np.uint8)[::2]):
            with pytest.raises((ValueError, TypeError)):
                native.copy(bad, good, one, one, one)
            with pytest.raises((ValueError, TypeError)):
                native.copy(good, bad, one, one, one)

    def test_copy_refuses_a_read_only_destination(self) -> None:
        fixed = np.zeros(100, dtype=np.uint8)
        fixed.flags.writeable = False
        with pytest.raises((ValueError, TypeError)):
            native.copy(fixed, np.ones(100, dtype=np.uint8), words(1), words(1), words(1))
        native.copy(np.zeros(100, dtype=np.uint8), fixed, words(1), words(1), words(1))


class TestChecksum:
    def test_checksum_covers_the_concatenated_extents_of_each_group(self) -> None:
        memory = np.random.default_rng(1).integers(0, 256, SIZE, dtype=np.uint8)
        offsets = words(5, 100, 0, 40000, 7)
        lengths = words(3, 1000, 0, 20000, 3)
        pieces = [memory[a : a + n].tobytes() for a, n in zip(offsets.tolist(), lengths.tolist(), strict=True)]
        # The last extent belongs to no group.
        expected = [xxhash.xxh3_64_intdigest(b"".join(part)) for part in (pieces[:2], [], pieces[2:4])]
        assert native.checksums(memory, offsets, lengths, words(2, 2, 4)) == expected

    def test_checksum_of_no_extents_is_that_of_empty_input(self) -> None:
        """The expected value is the published XXH3 digest of empty input."""
        assert native.checksums(np.zeros(1, dtype=np.uint8), words(), words(), words(0)) == [0x2D06800538D394C2]

    def test_checksum_refuses_extents_out_of_bounds(self) -> None:
        memory = np.zeros(SIZE, dtype=np.uint8)
        for extent in ((SIZE, 1), (0, SIZE + 1), ((1 << 64) - 1, 2)):
            with pytest.raises(ValueError, match=r"."):
                native.checksums(memory, words(extent[0]), words(extent[1]), words(1))
        for ends in (words(2), words(1, 0), words((1 << 64) - 1)):
            with pytest.raises(ValueError, match=r"."):
                native.checksums(memory, words(0), words(1), ends)
