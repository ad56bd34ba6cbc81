"""The tree: every reason has one leaf, and a message says what, where, why and what to do."""

from __future__ import annotations

import re

import pytest

from kvferry import errors
from kvferry.errors import KvferryError, Reason, Stage, Where, error_class, read_reason, read_stage
from kvferry.types import Path


@pytest.mark.parametrize("reason", Reason)
def test_every_error_reason_code_maps_to_an_exception_class(reason: Reason) -> None:
    assert error_class(reason).reason is reason


def test_documented_error_hierarchy_matches_the_classes() -> None:
    drawn = re.findall(r"── (\w+Error)|^    (KvferryError)$", errors.__doc__ or "", re.MULTILINE)
    names = {name or root for name, root in drawn}
    classes = {name for name, value in vars(errors).items() if isinstance(value, type) and issubclass(value, KvferryError)}
    assert names == classes


def test_message_has_the_stage_peer_path_cause_and_hint() -> None:
    where = Where(stage=Stage.HANDOFF, peer="decode-0@12ab", path=Path.TCP)
    error = errors.PeerUnavailableError("pages were not taken", where=where, why="connection closed", hint="Retry.")
    assert str(error) == "pages were not taken [stage=handoff peer=decode-0@12ab path=tcp]: connection closed. Retry."
    assert str(errors.InternalError("odd")) == "odd"


def test_unknown_error_stage_is_read_as_none_and_unknown_reason_as_a_protocol_error() -> None:
    assert read_stage("handoff") is Stage.HANDOFF
    assert read_stage("teleport") is None
    assert read_reason("teleport") is Reason.PROTOCOL


def test_error_message_does_not_double_the_period_after_its_cause() -> None:
    assert str(errors.ConfigError("failed", why="See the log.", hint="Retry.")) == "failed: See the log. Retry."
