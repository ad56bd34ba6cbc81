"""A first token never harms a hand-off, whatever a peer sends and whichever release its sidecars have."""

import msgspec

from kvferry.workers.vllm.messages.first_token import NO_TOKEN, Sampled, decode, encode

SOURCE = [3, 9, 4, 5]
TARGET = [20, 11, 12, 7]


def test_first_token_from_prefill_is_accepted_only_if_it_is_in_the_vocabulary():
    assert decode(msgspec.msgpack.encode({"token": 9, "settings": "s", "of a later release": 1}), 10) == Sampled(9, "s")
    invalid = [NO_TOKEN, b"\xc1", encode(Sampled(1, "~")).replace(b"~", b"\xff"), encode(Sampled(1, "s"))[:-1]]
    invalid += [encode(Sampled(token, "s")) for token in (-1, 10, True, 1.0, "1")]
    assert [each for each in invalid if decode(each, 10)] == []
