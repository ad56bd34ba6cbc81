"""A client gets the prefill instance's cache hit, even if only the decode instance reports such details."""

from types import SimpleNamespace

import pytest

from kvferry.router.backends.proxy.relay import _record_usage
from kvferry.router.request.stats import RequestStats


def build_messages_usage(num_plain, num_read, num_written):
    return {"input_tokens": num_plain, "cache_read_input_tokens": num_read, "cache_creation_input_tokens": num_written}


@pytest.mark.parametrize(
    ("reported", "expected"),
    [
        (build_messages_usage(100, 0, 0), build_messages_usage(36, 64, 0)),
        (build_messages_usage(4, 0, 96), build_messages_usage(0, 64, 36)),
        ({"input_tokens": 100}, {"input_tokens": 100}),
        tuple({"input_tokens": 100, "input_tokens_details": {"cached_tokens": each}} for each in (0, 64)),
        tuple({"prompt_tokens": 100, "prompt_tokens_details": {"cached_tokens": each}} for each in (0, 64)),
    ],
)
def test_cached_token_count_in_usage_is_replaced_by_that_of_prefill_on_every_api(reported, expected):
    run = SimpleNamespace(stats=RequestStats(cached_tokens=64))
    _record_usage(SimpleNamespace(run=run, prefill_usage={"input_tokens": 100}), reported)
    assert reported == expected
