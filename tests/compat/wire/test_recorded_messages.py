"""Messages of each version before, as they were then, still mean what they meant; and what a later one adds does no harm.

``pytest tests/compat/wire --rewrite`` records the current messages in ``unreleased.json``, which each release copies to its own
name. 0.1.0-first is the oldest of all.
"""

from __future__ import annotations

import json
import struct
from pathlib import Path
from typing import Any

import pytest

from kvferry.transfer.protocol import wire
from tests.compat.wire.messages import Kind, has, kinds, plain, schema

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
        now = plain(KINDS[name].read(bytes.fromhex(recorded["bytes"])))
        assert has(now, recorded["value"]), name


@each_record
def test_earlier_releases_can_read_current_messages(path: Path) -> None:
    """No number, type or method of its has another meaning; and all that its greetings had, ours have."""
    record = json.loads(path.read_text())
    now = schema()
    for name, said in record["schema"].items():
        assert said.items() <= now[name].items(), name
    for name, recorded in record["messages"].items():
        if name.isupper():
            theirs = _frame(bytes.fromhex(recorded["bytes"]))
            ours = _frame(KINDS[name].example)
            assert _includes(ours, theirs), name


def _frame(data: bytes) -> dict[str, Any]:
    """Magic and type, what is packed, and the JSON after it where there is some."""
    scope, brace, fields = data[wire.HEAD_BYTES :].partition(b"{")
    return {"head": data[: wire.HEAD_BYTES - 4], "scope": scope, "fields": json.loads(brace + fields) if brace else None}


def _includes(ours: Any, theirs: Any) -> bool:
    if isinstance(theirs, dict):
        return isinstance(ours, dict) and all(name in ours and _includes(ours[name], theirs[name]) for name in theirs)
    return bool(ours == theirs)


@pytest.mark.parametrize("kind", [kind for kind in KINDS.values() if kind.name != "CHECKSUMS"], ids=lambda kind: kind.name)
def test_fields_of_a_later_version_are_ignored(kind: Kind) -> None:
    if not kind.name.isupper():
        later = kind.example + LATER_FIELDS
    else:
        head = kind.example[: wire.HEAD_BYTES]
        body = kind.example[wire.HEAD_BYTES :]
        body = body.removesuffix(b"}") + b', "new": [1, {"a": null}]}'
        later = head[:-4] + struct.pack("<I", len(body)) + body
    assert plain(kind.read(later)) == plain(kind.read(kind.example))
