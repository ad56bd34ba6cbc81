"""The value parsers, checked against examples and against the standard library."""

from datetime import timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvferry.common import values

ACCEPTED = {
    "duration": {"500ms": 0.5, " 2 Minutes ": 120, "1h 30m": 5400, "1minute30s": 90, "1e3": 1000, "1e-3s": 0.001, ".5": 0.5},
    "count": {"1_000": 1000, "25.6k": 25600, "1M": 1 << 20, "8Ki": 8192, "1e6": 10**6, "16.0": 16, "+3": 3},
    "size": {".5Gi": 1 << 29, "4.35KB": 4350, "1.073741824e+09": 1 << 30, "10 B": 10},
    "url": {
        "[::1]:8000/v1/": "http://[::1]:8000",
        "HTTPS://gateway/llama/v1/chat/completions": "https://gateway/llama",
        "http://v1": "http://v1",
        "http://h/apiv1": "http://h/apiv1",
    },
    "address": {"tcp://h:1/": "h:1", "::1:7200": "[::1]:7200", "[fe80::1%eth0]:1": "[fe80::1%eth0]:1"},
    "target": {"unix:///run/d": "unix:/run/d", "dns:///h:1": "dns:///h:1"},
    "advertised": {"fd00::7": "[fd00::7]:0", "[::1]": "[::1]:0", "h:7": "h:7", "fd00::7:7200": "[fd00::7]:7200"},
    "directory": {"unix:///run/redis.sock": "unix:///run/redis.sock", "grpc://router:7000": "router:7000"},
}
REFUSED = {
    "bool": ["", "2", "maybe"],
    "duration": ["", "s", "inf", "1m30", "1 2", "1m-5s", "1:30", "5y"],
    "count": ["1.5", "8kb", "1,000", "0x10", "1e30"],
    "size": ["", "GiB", "1,5GiB", "1Gbit", "99999PiB"],
    "url": ["", "8000", ":8000", "http:/h", "http//h", "unix:/s", "h:0", "h:1 g:2", "http://[::1", "http://a..b", "h:1/é"],
    "address": ["h", "h:", "::1", "a b:1", "http://h:1", "unix:/s"],
}


@pytest.mark.parametrize(("kind", "text"), [(kind, text) for kind in ACCEPTED for text in ACCEPTED[kind]])
def test_option_value_parsers_convert_valid_text_to_the_expected_values(kind, text):
    assert getattr(values, f"parse_{kind}")(text) == ACCEPTED[kind][text]


@pytest.mark.parametrize(("kind", "text"), [(kind, text) for kind in REFUSED for text in REFUSED[kind]])
def test_option_value_parsers_refuse_malformed_or_too_large_input(kind, text):
    with pytest.raises(ValueError, match=r"^expected|too large"):
        getattr(values, f"parse_{kind}")(text)


@given(st.floats(0, 1e18), st.integers(0, 2**63 - 1))
def test_numeric_option_values_are_unchanged_by_formatting_and_parsing(real, whole):
    assert values.parse_duration(repr(real)) == values.parse_number(repr(real)) == real
    assert values.parse_count(str(whole)) == values.parse_size(values.format_size(whole)) == whole


@given(st.tuples(*[st.integers(0, 999)] * 5))
def test_compound_duration_equals_timedelta(parts):
    expected = timedelta(**dict(zip(("days", "hours", "minutes", "seconds", "milliseconds"), parts, strict=True)))
    text = "{}d{}h{}m{}s{}ms".format(*parts)
    assert values.parse_duration(text) == expected.total_seconds()
    assert values.parse_duration(text, unit="ms") == expected / timedelta(milliseconds=1)


def test_size_list_refuses_thousands_separators():
    with pytest.raises(ValueError, match="thousands"):
        values.size_list("10,000")
