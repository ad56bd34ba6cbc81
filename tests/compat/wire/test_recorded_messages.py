"""Messages of each version before, as they were then, still mean what they meant; and what a later one adds does no harm.

``pytest tests/compat/wire --rewrite`` records the current messages in ``unreleased.json``, which each release copies to its own
name. 0.1.0-first is the oldest of all.
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from kvferry.errors import VersionMismatchError
from tests.compat.wire.messages import Kind, has, kinds, plain, schema
from tests.transfer.handshake_frames import MAGIC, build_frame, split_frame

FOLDER = Path(__file__).parent / "recorded"
RECORDS = sorted(FOLDER.glob("*.json"))
KINDS = {kind.name: kind for kind in kinds()}
# An unknown field of each way to say one: number 1000, a varint; number 1001, text.
LATER_FIELDS = bytes.fromhex("c03e05") + bytes.fromhex("ca3e03") + b"new"

each_record = pytest.mark.parametrize("path", RECORDS, ids=lambda path: path.stem)


def test_current_version_has_recorded_messages(request: pytest.FixtureRequest) -> None:
    path = FOLDER / "unreleased.json"
    if request.config.getoption("--rewrite"):
        messages = {kind.name: {"bytes": kind.example.hex(), "value": plain(kind.read(kind.example))} for kind in KINDS.values()}
        path.write_text(json.dumps({"schema": schema(), "messages": messages}, indent=1) + "\n")
    assert json.loads(path.read_text())["messages"].keys() == KINDS.keys(), "record them: pytest tests/compat/wire --rewrite"


@each_record
def test_messages_recorded_from_earlier_releases_still_decode_to_the_same_values(path: Path) -> None:
    """All that they said is read, and what they could not say yet is as if nobody had said it."""
    for name, recorded in json.loads(path.read_text())["messages"].items():
        data = bytes.fromhex(recorded["bytes"])
        if name.isupper() and not data.startswith(MAGIC):  # A frame of another version of the data plane.
            with pytest.raises(VersionMismatchError):
                KINDS[name].read(data)
        else:
            assert has(plain(KINDS[name].read(data)), recorded["value"]), name


@each_record
def test_earlier_releases_can_read_current_messages(path: Path) -> None:
    """No number, type or method of its has another meaning."""
    record = json.loads(path.read_text())
    now = schema()
    for name, said in record["schema"].items():
        assert said.items() <= now[name].items(), name


@pytest.mark.parametrize("kind", [kind for kind in KINDS.values() if kind.name != "CHECKSUMS"], ids=lambda kind: kind.name)
def test_fields_of_a_later_version_are_ignored(kind: Kind) -> None:
    if not kind.name.isupper():
        later = kind.example + LATER_FIELDS
    else:
        number, content = split_frame(kind.example)
        later = build_frame(number, content.removesuffix(b"}") + b', "new": [1, {"a": null}]}')
    assert plain(kind.read(later)) == plain(kind.read(kind.example))
