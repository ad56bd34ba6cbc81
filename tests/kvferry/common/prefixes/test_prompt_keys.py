"""Remembered keys equal the stored format's, and a conversation's next turn hashes only its new tokens."""

from array import array
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvferry.common.prefixes import prompt_keys
from kvferry.common.prefixes.prompt_keys import hash_prompt, pack_tokens
from kvferry.keys import Fingerprint, block_keys

MODEL = Fingerprint("model", "1", "float16")
# Few values, so that prompts often differ in only one of them.
PROMPTS = st.tuples(
    st.sampled_from(["", "tenant"]),
    st.sampled_from([MODEL, Fingerprint("model", "2", "float16")]),
    st.sampled_from([1, 2, 5]),
    st.lists(st.sampled_from([0, 0, 0, 2**32 - 1]), min_size=3, max_size=20),
    st.sampled_from([(), (b"weights",), (b"", b"adapter")]),
    st.dictionaries(st.integers(0, 9), st.sampled_from([b"", b"image"]), max_size=3),
)


@given(st.lists(PROMPTS, max_size=4))
def test_memoized_prompt_hashing_gives_the_same_block_keys_as_hashing_from_scratch(prompts):
    with mock.patch.object(prompt_keys, "_MAX_CHUNK_TOKENS", 4):
        for prompt in prompts * 2:
            assert hash_prompt(*prompt) == block_keys(*prompt)


@pytest.mark.parametrize("tokens", [[7, 1], (7, 1), array("i", [7, 1]), array("q", [7, 1]), memoryview(array("I", [7, 1]))])
def test_tokens_pack_to_the_same_bytes_from_any_container_type(tokens):
    assert pack_tokens(tokens).tobytes() == b"\7\0\0\0\1\0\0\0"


def test_next_conversation_turn_rehashes_fewer_than_1024_of_the_earlier_tokens():
    hash_prompt("turns", MODEL, 16, range(100_000))
    with mock.patch.object(prompt_keys, "_hash_blocks", wraps=prompt_keys._hash_blocks) as hashed:
        assert hash_prompt("turns", MODEL, 16, range(102_000)) == block_keys("turns", MODEL, 16, range(102_000))
    assert 2000 <= sum(len(call.args[1]) // 4 for call in hashed.mock_calls) < 2000 + 1024
