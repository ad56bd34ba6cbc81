"""A prefill's KV is released unless the decode instance has it, in whatever order the router learns the facts."""

from functools import partial
from types import SimpleNamespace

import pytest

from kvferry.router.backends.vllm.claims import KvClaim


@pytest.mark.parametrize(
    ("events", "expected"),
    [
        ("end end", ["requested"]),
        ("respond end", ["actual"]),
        ("end respond end", ["requested", "actual"]),
        ("respond consume end", []),
        ("respond deliver end", []),
        ("deliver respond end", []),
        ("deliver end respond", []),
        ("end deliver respond", ["requested"]),
    ],
)
def test_kv_is_released_once_under_each_name_until_it_is_delivered(events, expected):
    released = []
    claim = KvClaim(SimpleNamespace(release=lambda params: released.append(params["name"])))
    claim.name({"name": "requested"})
    actions = {
        "respond": partial(claim.name, {"name": "actual"}),
        "consume": claim.note_consumed,
        "deliver": claim.note_delivered,
        "end": claim.end,
    }
    for event in events.split():
        actions[event]()
    assert released == expected
    assert claim.has_ended
