"""Tests that redact() hides credentials and keeps the rest of a message."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvferry.common.redact import redact


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("redis://:secret@host:6379/0", "redis://***@host:6379/0"),
        ("redis+sentinel://user:a/b#c@d?e@one:1,two:2/main", "redis+sentinel://***@one:1,two:2/main"),
        ("redis://user:123/abc@[::1]:6379", "redis://***@[::1]:6379"),
        ("unix:///run/redis.sock?password=a@b c", "unix:///run/redis.sock?***"),
        ("redis://host?password=a@b", "redis://***"),
        ("redis://user:secret", "redis://user:***"),
        ("user:secret@host:8000", "***@host:8000"),
        ("host:8000/v1?key=secret", "host:8000/v1?***"),
        ("host:8000/admin#key=a@b?c'd", "host:8000/admin#key=***"),
        ("bad URL 'http://host/admin#key=secret': retry", "bad URL 'http://host/admin#key=***': retry"),
        ("bad URL 'az://box/kv?sig=secret': try https://token@host.", "bad URL 'az://box/kv?***': try https://***@host."),
        ("cannot reach redis://:two words@host now", "cannot reach redis://***@host now"),
    ],
)
def test_masks_credentials(text, expected):
    assert redact(text) == expected
    assert redact(expected) == expected


@pytest.mark.parametrize(
    "text",
    [
        "http://[::1]:8000/v1",
        "file:///data/user@example/kv",
        "unix:/run/a@b.sock",
        "request to http://host:8000 failed on decode-0@1f3a",
        "s3://bucket?*** did not respond",
        "Use redis://HOST:PORT/DB or redis+cluster://HOST:PORT,HOST:PORT.",
    ],
)
def test_keeps_text_without_credentials(text):
    assert redact(text) == text


@given(
    st.text("Z1/#@?:&=,%[]'\"*", min_size=1),
    st.sampled_from(["redis://:{}@host", "s3://key:{}@bucket/kv?x=1", "http://host:1?key={}", "redis://u:{0}@host?password={0}"]),
    st.sampled_from(["{}", "cannot use {!r}: refused", "a {0} b {0}"]),
)
def test_redaction_removes_every_part_of_a_password_in_a_url(password, url, message):
    assert "Z" not in redact(message.format(url.format(password)))
