"""A reader ignores the fields that a later version adds to a message."""

from __future__ import annotations

import pytest

from tests.proto.example_messages import Kind, kinds, plain
from tests.transfer.handshake_frames import build_frame, split_frame

KINDS = {kind.name: kind for kind in kinds()}
# An unknown field of each way to say one: number 1000, a varint; number 1001, text.
LATER_FIELDS = bytes.fromhex("c03e05") + bytes.fromhex("ca3e03") + b"new"


@pytest.mark.parametrize("kind", [kind for kind in KINDS.values() if kind.name != "CHECKSUMS"], ids=lambda kind: kind.name)
def test_fields_of_a_later_version_are_ignored(kind: Kind) -> None:
    if not kind.name.isupper():
        later = kind.example + LATER_FIELDS
    else:
        number, content = split_frame(kind.example)
        later = build_frame(number, content.removesuffix(b"}") + b', "new": [1, {"a": null}]}')
    assert plain(kind.read(later)) == plain(kind.read(kind.example))
