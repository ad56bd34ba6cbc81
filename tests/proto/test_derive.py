"""Derived conversions against messages that are written out in protobuf's text format."""

from dataclasses import make_dataclass

import pytest
from google.protobuf import text_format

from kvferry import control
from kvferry.proto import daemon_pb2
from kvferry.proto.codec import api
from kvferry.proto.codec.derive import derive, register
from kvferry.stored import StoredPrompt
from kvferry.types import Pin


@pytest.mark.parametrize(
    ("wire", "value", "text"),
    [
        (api.PIN_PROMPT.request, control.PinPrompt("ab", Pin.HARD), "key: 'ab' pin: PIN_HARD"),
        (api.PIN_PROMPT.request, control.PinPrompt("ab", None), "key: 'ab'"),
        (api.LIST_PROMPTS.request, control.ListPrompts("", 0, tenant=""), "tenant: ''"),
        (api.LIST_PROMPTS.request, control.ListPrompts("", 0, tenant=None), ""),
        (api.RESERVE.request, control.Acquire("o", (), 0, retention_seconds=2), "owner: 'o' retention_seconds: 2"),
        (api.LEASE.response, (3, 1), "blocks: [3, 1]"),
    ],
)
def test_derived_codec_converts_a_value_to_its_expected_protobuf_message_and_back(wire, value, text):
    message = text_format.Parse(text, wire.message())
    assert (wire.write(value), wire.read(message)) == (message, value)


def test_unknown_enum_number_is_refused():
    with pytest.raises(ValueError, match="unknown pin 9"):
        api.PIN_PROMPT.request.read(daemon_pb2.PinPromptRequest(pin=9))


def test_codec_definition_that_would_drop_a_field_or_a_validation_is_refused():
    with pytest.raises(KeyError, match="added"):
        derive(daemon_pb2.SealRequest, make_dataclass("Seal", [("owner", str), ("added", int)]))
    with pytest.raises(TypeError, match="no field owners"):
        derive(daemon_pb2.SealRequest, control.Seal, owners=str)
    with pytest.raises(TypeError, match="before the messages that contain it"):
        register(derive(daemon_pb2.StoredPrompt, StoredPrompt))
