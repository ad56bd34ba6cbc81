from itertools import product

import pytest

from kvferry.errors import FingerprintMismatchError, LayoutMismatchError, ProtocolError
from kvferry.workers.client.spec import KVSpec
from kvferry.workers.handoff.routes import Routes
from kvferry.workers.sglang.handoff.pairing import Pairing, Position
from kvferry.workers.sglang.handoff.protocol import Note, pack_metadata, unpack_metadata
from kvferry.workers.sglang.request.token_ids import check_token_ids
from tests.transfer.layouts import choose_sources


def test_each_prefill_rank_is_either_read_for_its_kv_heads_or_listed_once_as_unneeded():
    for heads, *sizes in (*product((1, 2, 8), (1, 2, 4, 16), (1, 2, 4, 16)), (6, 2, 3), (6, 3, 2)):
        prefill, decode = (
            [
                KVSpec("m", layers=1, heads=heads, head_dim=8, dtype="float16", tp_rank=rank, tp_size=size).layout
                for rank in range(size)
            ]
            for size in sizes
        )
        routes = Routes(heads, *sizes)
        ranks = range(len(decode))
        sources = [routes.list_sources(rank) for rank in ranks]
        assert sources == [choose_sources(layout, prefill) for layout in decode]
        bystanders = [each for rank in ranks for each in routes.list_bystanders(rank)]
        assert sorted([*set().union(*sources), *bystanders]) == list(range(len(prefill)))


def test_each_prefill_rank_is_read_by_as_many_decode_ranks_as_it_expects_or_is_told_that_none_will_read():
    for heads, *sizes, decode_pp, decode_tp, rotation in product((1, 4), (1, 3), (1, 2), (1, 2), (1, 2), (1, 4), (0, 1)):
        pairing = Pairing(Routes(heads, sizes[2], decode_tp), Position(*sizes), decode_pp, rotation)
        readers = [Position(stage, 0, rank) for stage, rank in product(range(decode_pp), range(decode_tp))]
        sources = [each for reader in readers for each in pairing.list_sources(reader)]
        notified = [each for reader in readers for each in pairing.list_bystanders(reader)]
        for rank in map(Position._make, product(*map(range, sizes))):
            assert (sources.count(rank), notified.count(rank)) == (pairing.count_receivers(rank), rank not in sources)
        assert all(pairing.list_sources(each)[0].pp == each.pp for each in readers if each.pp < sizes[0])


def test_decode_request_must_match_the_prefill_instances_settings():
    assert Note.decode(Note(2, 1, 32).encode(), 2, 16) == Note(2, 1, 32)
    with pytest.raises(LayoutMismatchError, match="expected 1 prefill ranks"):
        Note.decode(Note(1, 1, 0).encode(), 2, 16)
    for sizes, axis in ((2, 1), "pipeline"), ((1, 2), "context-parallel"):
        with pytest.raises(LayoutMismatchError, match=f"expected 1 {axis} prefill ranks"):
            Note.decode(Note(1, 1, 0).encode(), 1, 16, *sizes)
    for raw in (b"", b"[]", Note(2, 0, 0).encode(), Note(2, 1, 17).encode(), Note(2, "1", 0).encode()):
        with pytest.raises(ProtocolError):
            Note.decode(raw, 2, 16)


def test_handoff_metadata_is_refused_unless_both_sides_have_the_same_known_weights():
    assert unpack_metadata(pack_metadata("a\nb", b"\n\0"), "a\nb", 2) == b"\n\0"
    for theirs, ours in (("1", "2"), (None, "null"), (None, None)):
        with pytest.raises(FingerprintMismatchError):
            unpack_metadata(pack_metadata(theirs, b""), ours, 0)


def test_handoff_metadata_is_refused_if_the_adapter_or_the_prompt_tokens_differ():
    ours = {"adapter": "a", "tokens": "t"}
    for theirs in ours, {"adapter": "a", "unknown": "u"}:
        assert unpack_metadata(pack_metadata("1", b"x", theirs), "1", 1, ours) == b"x"
    for name, subject in {"adapter": "LoRA adapters", "tokens": "token IDs"}.items():
        with pytest.raises(FingerprintMismatchError, match=f"different {subject}"):
            unpack_metadata(pack_metadata("1", b"", ours | {name: ""}), "1", 0, ours)
    for raw in b"", b"[]", b'["1", 2]', b"\xff":
        with pytest.raises(ProtocolError):
            unpack_metadata(raw, "1", 0, ours)


@pytest.mark.parametrize("token", [-1, 260, 2**70])
def test_tokens_outside_the_vocabulary_are_refused(token):
    with pytest.raises(ValueError, match=f"token ID {token} is outside"):
        check_token_ids([1, token, 2], 260)
    check_token_ids([0, 259], 260)
