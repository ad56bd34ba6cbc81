"""The hand-off channels' messages stay compatible with each recorded version. ``--rewrite`` records only the present one."""

import json
from pathlib import Path

import pytest
from msgspec import NODEFAULT, inspect, msgpack

from kvferry.control import Piece, Receive
from kvferry.errors import Stage, StaleGrantError, Where
from kvferry.handoff import DataEndpoint, Grant, HandoffReport, Ticket
from kvferry.keys import Fingerprint
from kvferry.kvstore.daemon.handoff.pulls import PullAnswer, PullCall
from kvferry.proto.codec.handoff import decode_ticket, encode_pool
from kvferry.transfer.exchange import messages as m
from kvferry.transfer.exchange.channel import _get_decoder, encode_frames
from kvferry.types import NodeAddress
from kvferry.types import Path as DataPath
from tests.compat.wire.messages import LAYOUT

FOLDER = Path(__file__).parent / "recorded_handoff"
KINDS = m.FromRank | m.ToRank | m.Hello | m.Call | m.Ping | PullCall | PullAnswer
NODE = NodeAddress("decode-0", "0123456789abcdef")
TICKET = Ticket(
    Grant(1 << 60, 5, "r", (3, 1), 32, 16, 2),
    NODE,
    DataEndpoint("h", "/s", "127.0.0.1:1"),
    LAYOUT,
    Fingerprint("m", "r", "bfloat16"),
)
REQUEST = m.Request("r", digest=b"digest", num_blocks=2, pieces=(Piece(*range(7)),), trace={"traceparent": "00"})
ERROR = StaleGrantError("it is over", where=Where(Stage.HANDOFF, "decode-0", DataPath.TCP, 1.5), why="revoked", hint="Retry.")
# These cover the framing and the values that have an encoding of their own.
EXAMPLES = {
    "call": m.Call(1, REQUEST, TICKET.grant, encode_pool(TICKET)),
    "fill": m.Fill(2, (("127.0.0.1:2", REQUEST),), Receive("r", 32, (3, 1), 16, 30.0)),
    "answer": m.Answer(1, reports=(HandoffReport("r", NODE, NODE, DataPath.SHM, 32, 4096, 6, 0.5, 0.25, "slow"),), error=ERROR),
}

each_record = pytest.mark.parametrize("path", sorted(FOLDER.glob("*.json")), ids=lambda path: path.stem)


def describe(kind, schema):
    """Return the name of a type, and add its records and enums to ``schema``. Defaults matter, because they are not sent."""
    match kind:
        case inspect.StructType() | inspect.DataclassType():
            fields = {
                each.encode_name: describe(each.type, schema) + ("" if each.default is NODEFAULT else f" = {each.default!r}")
                for each in kind.fields
            }
            schema[kind.cls.__name__] = fields | ({kind.tag_field: kind.tag} if getattr(kind, "tag_field", None) else {})
        case inspect.EnumType():
            schema[kind.cls.__name__] = {each.name: f"= {each.value}" for each in kind.cls}
        case inspect.UnionType():
            return " | ".join(describe(each, schema) for each in kind.types)
        case inspect.VarTupleType():
            return f"[{describe(kind.item_type, schema)}, ...]"
        case inspect.TupleType():
            return f"[{', '.join(describe(each, schema) for each in kind.item_types)}]"
        case _:
            return type(kind).__name__.removesuffix("Type").lower()
    return kind.cls.__name__


def build_schema():
    describe(inspect.type_info(KINDS), schema := {})
    return schema


def test_current_version_has_recorded_handoff_frames(request):
    path = FOLDER / "unreleased.json"
    record = {"schema": build_schema(), "frames": {name: encode_frames([each]).hex() for name, each in EXAMPLES.items()}}
    if request.config.getoption("--rewrite"):
        path.write_text(json.dumps(record, indent=1) + "\n")
    assert json.loads(path.read_text()) == record, "record them: pytest tests/compat/wire --rewrite"
    assert {kind.__name__ for kind in m.Message.__subclasses__()} <= record["schema"].keys()


@each_record
def test_handoff_messages_keep_the_schema_of_earlier_releases_and_add_only_optional_fields(path):
    schema = build_schema()
    for name, fields in json.loads(path.read_text())["schema"].items():
        assert fields.items() <= schema[name].items(), name
        assert all("=" in schema[name][field] for field in schema[name].keys() - fields.keys()), name


@each_record
def test_recorded_frames_decode_the_same_with_or_without_fields_of_a_later_version(path):
    for name, recorded in json.loads(path.read_text())["frames"].items():
        frame = bytes.fromhex(recorded)
        assert int.from_bytes(frame[:4], "little") == len(frame) - 4
        for body in (frame[4:], msgpack.encode(msgpack.decode(frame[4:]) | {"later": [1]})):
            message = _get_decoder(KINDS).decode(body)
            if isinstance(message, m.Call):
                assert (message.request, decode_ticket(message)) == (REQUEST, TICKET)
            else:
                assert encode_frames([message]) == encode_frames([EXAMPLES[name]])  # Errors have no equality.
