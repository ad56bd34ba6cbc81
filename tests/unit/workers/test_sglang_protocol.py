from itertools import product
from types import SimpleNamespace

import pytest

from kvferry.errors import ConfigError, FingerprintMismatchError, LayoutMismatchError, ProtocolError
from kvferry.transfer.ranks import source_ranks
from kvferry.workers.client.spec import KVSpec
from kvferry.workers.sglang import plugin
from kvferry.workers.sglang.pd.protocol import Note, Routes, pack_metadata, unpack_metadata


def test_routes_match_the_layouts_and_reach_every_prefill_rank():
    for heads, *sizes in (*product((1, 2, 8), (1, 2, 4, 16), (1, 2, 4, 16)), (6, 2, 3), (6, 3, 2)):
        prefill, decode = (
            [
                KVSpec("m", layers=1, heads=heads, head_dim=8, dtype="float16", tp_rank=rank, tp_size=size).layout
                for rank in range(size)
            ]
            for size in sizes
        )
        routes, ranks = Routes(heads, *sizes), range(len(decode))
        sources = [routes.list_sources(rank) for rank in ranks]
        assert sources == [list(source_ranks(layout, prefill)) for layout in decode]
        bystanders = [each for rank in ranks for each in routes.list_bystanders(rank)]
        assert sorted([*set().union(*sources), *bystanders]) == list(range(len(prefill)))


def test_note_must_fit_the_prefill_instance():
    assert Note.decode(Note(2, 1, 32).encode(), 2, 16) == Note(2, 1, 32)
    with pytest.raises(LayoutMismatchError, match="expected 1 prefill ranks"):
        Note.decode(Note(1, 1, 0).encode(), 2, 16)
    for raw in (b"", b"[]", Note(2, 0, 0).encode(), Note(2, 1, 17).encode(), Note(2, "1", 0).encode()):
        with pytest.raises(ProtocolError):
            Note.decode(raw, 2, 16)


def test_metadata_needs_equal_identified_weights():
    assert unpack_metadata(pack_metadata("a\nb", b"\n\0"), "a\nb", 2) == b"\n\0"
    for theirs, ours in (("1", "2"), (None, "null"), (None, None)):
        with pytest.raises(FingerprintMismatchError):
            unpack_metadata(pack_metadata(theirs, b""), ours, 0)


def test_untested_sglang_needs_the_override(monkeypatch, caplog):
    monkeypatch.setattr(plugin, "version", lambda _: "1.1.0")
    with pytest.raises(ConfigError, match=r"not 1\.1\.0"):
        plugin.require_supported_sglang.__wrapped__()
    monkeypatch.setenv("KVFERRY_ALLOW_UNTESTED_ENGINE", "1")
    plugin.require_supported_sglang.__wrapped__()
    assert "not 1.1.0" in caplog.text


@pytest.mark.parametrize("token", [-1, 260])
def test_tokens_outside_the_vocabulary_are_refused(token):
    arguments = SimpleNamespace(disaggregation_transfer_backend="kvferry")
    manager = SimpleNamespace(server_args=arguments, model_config=SimpleNamespace(vocab_size=260))
    with pytest.raises(ValueError, match=f"token ID {token} is outside"):
        plugin._check_token_ids(manager, None, [1, token, 2], token_type_ids=None)
    for valid in [0, 259], [], None:
        plugin._check_token_ids(manager, None, valid)
    plugin._check_token_ids(manager, None, [token], is_multimodal=True)
    arguments.disaggregation_transfer_backend = "mooncake"
    plugin._check_token_ids(manager, None, [token])
