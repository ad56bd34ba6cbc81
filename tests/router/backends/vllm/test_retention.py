"""The retention that the providers' hints ask for."""

import math

import pytest

from kvferry.errors import InvalidRequestError
from kvferry.router.backends.vllm.retention import read_retention

EPHEMERAL = {"cache_control": {"type": "ephemeral"}}
HOUR = {"cache_control": {"type": "ephemeral", "ttl": "1h"}}


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ({"prompt_cache_retention": None, "cache_control": None, "messages": "a", "tools": [1, None]}, None),
        *(({"prompt_cache_retention": each}, 300) for each in ("in_memory", "in-memory", "IN_MEMORY")),
        *(({"prompt_cache_retention": each}, 86400) for each in ("24h", " 24 H ", "1d", "86400", 86400, 86400.0)),
        ({"prompt_cache_options": {}}, 1800),
        ({"prompt_cache_options": {"ttl": "12h"}}, 43200),
        ({"prompt_cache_options": {"mode": "explicit"}}, None),
        ({"prompt_cache_options": {"mode": "explicit"}, "input": [{"content": [{"prompt_cache_breakpoint": {"a": 1}}]}]}, 1800),
        (EPHEMERAL, 300),
        ({"cache_control": {"ttl": "3600s"}}, 3600),
        ({"tools": [{}, HOUR], "system": [EPHEMERAL]}, 3600),
        ({"messages": [{"content": [{"type": "tool_result", "content": [HOUR]}]}, EPHEMERAL]}, 3600),
        ({"tools": [{"input_schema": {"properties": {"cache_control": {"type": "string"}}}}]}, None),
        ({"messages": [{"content": [{"type": "tool_use", "input": {"cache_control": "no-store"}}]}]}, None),
    ],
)
def test_longest_retention_hint_wins(body, expected):
    assert read_retention(body) == expected


@pytest.mark.parametrize("value", ["soon", "", "-5m", -1, True, [], math.nan, math.inf, 1e300, 10**400, "1s" * 99])
def test_invalid_retention_time_is_refused_with_its_field_name(value):
    for field, body in {
        "prompt_cache_retention": {"prompt_cache_retention": value},
        "prompt_cache_options.ttl": {"prompt_cache_options": {"ttl": value}},
        "cache_control.ttl": {"system": [{"cache_control": {"ttl": value}}]},
        "kv_transfer_params.retention_seconds": {"kv_transfer_params": {"retention_seconds": value}},
    }.items():
        with pytest.raises(InvalidRequestError, match=f"{field}: must be"):
            read_retention(body)


@pytest.mark.parametrize("body", [{"cache_control": "1h"}, {"cache_control": {"type": "permanent"}}, {"prompt_cache_options": 1}])
def test_malformed_cache_retention_field_in_a_request_is_refused(body):
    with pytest.raises(InvalidRequestError, match=next(iter(body))):
        read_retention(body)
