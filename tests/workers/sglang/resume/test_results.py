"""SGLang's parsers get the same results from a resumed stream as from an uninterrupted one, however SGLang merges them."""

import copy
from itertools import accumulate, pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvferry.common.protocol.trails import Action, Record
from kvferry.router.backends.proxy.resume.trail import split_withheld
from kvferry.workers.resume.stream import Stream
from kvferry.workers.sglang.resume.results import Results


def generate(texts, ends, *, is_incremental, cached):
    """Yield an engine's results. One ends after each number of tokens and characters in ``ends``."""
    tokens = [*range(len(texts))]
    text = "".join(texts)
    start = (0, 0)
    for end in ends:
        ids = tokens[start[0] : end[0]]
        meta = {"completion_tokens": end[0], "prompt_tokens": 9, "cached_tokens": cached, "output_token_logprobs_length": end[0]}
        meta["output_token_logprobs"] = [(-0.5 * token, token, None) for token in ids]
        meta["finish_reason"] = {"type": "length"} if end[0] == len(tokens) else None
        yield {"text": text[start[1] : end[1]], "output_ids": ids, "meta_info": meta}
        start = end if is_incremental else start


def follow(stream, texts, ends, *, is_incremental, cached, merged=()):
    """Return what the parsers get. The steps whose number of tokens is in ``merged`` arrive together with the next."""
    results = Results(stream, is_incremental=is_incremental)
    for (_, start), (num_tokens, end) in pairwise([(0, 0), *ends]):
        results.note_step(num_tokens, "".join(texts)[start:end])
    generated = generate(texts, [end for end in ends if end[0] not in merged], is_incremental=is_incremental, cached=cached)
    return [copy.deepcopy(each) for result in generated for each in results.follow(result)]


@given(st.lists(st.text("ab", max_size=2), min_size=1, max_size=8), st.data(), st.booleans())
def test_resumed_stream_yields_the_same_results_as_the_original(texts, data, is_incremental):
    ends = [*enumerate(accumulate(map(len, texts)), 1)]
    first = Stream(Action.RECORD)
    expected = follow(first, texts, ends, is_incremental=is_incremental, cached=0)
    merged = data.draw(st.sets(st.integers(0, len(texts) - 1)))
    assert follow(Stream(Action.RECORD), texts, ends, is_incremental=is_incremental, cached=0, merged=merged) == expected
    cut = data.draw(st.integers(1, len(texts)))
    # The new instance detokenizes the earlier tokens at once, and may hold more of their text back.
    restored = [(cut, data.draw(st.integers(0, ends[cut - 1][1])) if cut < len(texts) else ends[-1][1]), *ends[cut:]]
    resumed = Stream(Action.RESUME, [Record(outputs=tuple(first._pending[:cut]))])
    assert follow(resumed, texts, restored, is_incremental=is_incremental, cached=8, merged=merged) == expected
    assert resumed._pending == first._pending[cut:]


@pytest.mark.parametrize("is_resumed", [False, True])
@pytest.mark.parametrize(
    ("status", "message", "is_withheld"),
    [
        (500, "KVTransferError: link down", True),
        (503, "The request queue is full.", True),
        (500, "KVTransferError: Aborted by AbortReq.", False),
        (400, "The prompt is too long.", False),
        (None, "Aborted", False),
    ],
)
def test_only_a_server_error_is_withheld_before_the_first_token(status, message, is_withheld, is_resumed):
    opening = b'event: response.created\ndata: {"type":"response.created"}\n\n'
    stream = Stream(Action.RECORD)
    stream.rewrite(opening)
    if is_resumed:
        stream = Stream(Action.RESUME, [Record(stream.events.checksum)])
        assert stream.rewrite(opening) == b""
    result = {"meta_info": {"finish_reason": {"type": "abort", "status_code": status, "message": message}}}
    assert list(Results(stream, is_incremental=False).follow(result)) == [result]
    sent = stream.rewrite(b'event: response.failed\ndata: {"type":"response.failed"}\n\n')
    events, withheld = split_withheld(sent + stream.close())
    if is_withheld:
        assert (events, withheld.status, withheld.message) == (b"", status, message)
    else:
        assert events.startswith(b"event: response.failed")
        assert withheld is None
