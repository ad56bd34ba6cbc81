"""Bodies that the router splices or folds, compared with Python's own JSON parser."""

import json
import random

import pytest

from kvferry.errors import InvalidRequestError
from kvferry.router import native
from kvferry.router.api.folds import Folds
from kvferry.router.backends.sglang import bodies as sglang
from kvferry.router.backends.sglang import samples
from kvferry.router.backends.sglang.prefill_output import PrefillOutput
from kvferry.router.backends.vllm import bodies
from kvferry.router.backends.vllm.media_ids import scope_media_ids
from kvferry.router.backends.vllm.retention import read_retention
from kvferry.router.payloads.bodies import is_batch, measure_prompt, read, serialize_prompt, splice
from kvferry.router.payloads.raw import Raw, outline, release
from kvferry.router.payloads.spliced import Spliced

LONG = "x" * 300_000
SAMPLE = {
    "a": [0, -1.5e-3, 1e30, True, None, {}, []],
    'é"\\/': "\n\t\b\x00\x1f\x7f é 語 😀 \ud800 \udc00 plain text",
    "": {"b": [[]]},
}


def encode(value, **options):
    return json.dumps(value, **options).encode("utf-8", "surrogatepass")


def test_native_json_scanner_accepts_the_same_input_as_json_loads_and_preserves_its_values():
    rng = random.Random(0)
    num_valid = 0
    seeds = [
        encode(SAMPLE),
        encode(SAMPLE, ensure_ascii=False, indent=1),
        rb'[NaN, -Infinity, "\u0041\u000A\/\u0022\uD83D\uDE00"]',
    ]
    for _ in range(5000):
        text = bytearray(rng.choice(seeds))
        for _ in range(rng.randrange(3)):
            at = rng.randrange(len(text))
            text[at : at + rng.randrange(2)] = rng.choices(b'"\\,:[]{}u0-.e \n\x01\x80\xc0\xed\xf4', k=rng.randrange(2))
        try:
            expected = repr(json.loads(text))
        except ValueError:
            with pytest.raises(ValueError, match="at byte"):
                native.prompts.normalize(memoryview(text), 0)
        else:
            native.prompts.normalize(memoryview(text), 0)
            assert repr(json.loads(text)) == expected
            num_valid += 1
    assert 1000 < num_valid < 4000


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_large_body_is_forwarded_as_equal_json_and_keeps_its_prompt_prefix_for_routing(encoding):
    message = {"role": "user", "content": 'é 語 😀 "\n/\x01' * 50}
    body = {"messages": [message, {"content": LONG}], "other": [SAMPLE] * 4000, "sampling_params": {"n": 2, "schema": LONG}}
    large = read(json.dumps(body, indent=1).encode(encoding))
    assert [type(each) for each in (*large.values(), *large["sampling_params"].values())] == [Raw, Raw, dict, int, Raw]
    assert json.loads(bytes(splice(large))) == body
    assert serialize_prompt(large).startswith(serialize_prompt({"messages": [message]})[:-2])


def test_forwarded_body_references_the_clients_buffer_without_a_copy_until_it_is_freed():
    raw = bytearray(encode({"prompt": LONG}))
    sent = bodies.for_decode(body := read(raw), None)
    raw[100:101] = b"y"
    assert b"y" in bytes(sent)
    release(body)
    raw.clear()  # This raises BufferError while any view of it exists.


def test_escaped_or_duplicate_json_keys_cannot_bypass_request_sanitizing():
    hidden = rb'"kv_transfer_params":{"a":"EVIL"},"kv_tr\u0061nsfer_params" : "EVIL","pad":"%b"' % LONG.encode()
    part = rb'{"uuid":"EVIL","\u0075uid" :"EVIL","text":"\"uuid\":1\\","uuid":"EVIL"}'
    text = (
        rb'{"cache_salt":"EVIL",%b,"vllm_x\u0061rgs":{%b},"sampling_params":{%b,"extra_args":{%b}},"cache_s\u0061lt":"a",'
        rb'"messages":[{"content":[%b],"c\u006fntent":[[%b]],"pad":"%b"}],"unknown":[{"output":%b,"pad":"%b"}]}'
    ) % (hidden, hidden, hidden, hidden, part, part, LONG.encode(), part, LONG.encode())
    body = read(text)
    bodies.drop_transfer_params(body)
    scope_media_ids(body, "a")
    sent = bytes(splice(body))
    assert b'"EVIL"' not in sent
    [[part]] = json.loads(sent)["messages"][0]["content"]
    assert (json.loads(sent)["cache_salt"], part["text"]) == ("a", '"uuid":1\\')

    body = read(rb'{"messages":[{"content":[{"uuid":"EVIL","\u0075uid" : "EVIL"}],"pad":"%b"}]}' % LONG.encode())
    scope_media_ids(body, "a")
    assert b'"EVIL"' not in bytes(splice(body))

    body = read(rb'{"text":"%b","bootstrap_r\u006fom":"EVIL","r\u0069d":"EVIL","rid":"EVIL"}' % LONG.encode())
    sglang.sanitize(body, is_confined=True)
    assert all(b"EVIL" not in bytes(each) for each in sglang.build_pair(body, "host", 1, 2, is_retry=False))


@pytest.mark.parametrize(
    "prompt",
    [
        {"prompt": [5] * 9000},
        {"prompt": [[5] * 9000]},
        {"prompt": [LONG, LONG]},
        {"messages": [{"content": "a"}] * 9000 + [{"content": [{"type": "text", "cache_control": {"ttl": "1h"}}]}]},
        {"messages": [{"content": [{"type": "text", "cache_control": {"ttl": "2h", "pad": LONG}}]}]},
        {"messages": [{"content": [{"type": "image_url", "url": f"data:image/png;base64,{LONG}"}, {"data": LONG}]}]},
        {"input": [{"output": [{"text": LONG, "prompt_cache_breakpoint": {"mode": "explicit"}}]}]},
        {"tools": [{"function": {"cache_control": 5, "description": LONG}}]},
    ],
)
def test_request_checks_give_the_same_results_for_lazily_and_fully_parsed_bodies(prompt):
    def check(body):
        obstacle = bodies.DIALECT.find_obstacle("/v1/completions", outline(body))
        return obstacle, read_retention(outline(body)), bodies.find_aggregation_reason(body), is_batch(body)

    parsed = prompt | {"stream": True}
    large = read(encode(parsed))
    assert check(large) == check(parsed)
    assert measure_prompt(large) == pytest.approx(measure_prompt(parsed), abs=16)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (encode([LONG]), "must be a JSON object"),
        (encode({"prompt": LONG})[:-1], "not valid JSON"),
        (b'{"prompt":' + b"[" * 20_000, "not valid JSON"),
        (encode(dict.fromkeys(range(5000))), "1024 fields"),
        (encode({"previous_response_id": LONG}), "previous_response_id: exceeds"),
        (encode({"messages": [{"type": each} for each in range(9000)]}), "too many different"),
    ],
    ids=range(6),
)
def test_bad_large_body_is_refused(text, message):
    with pytest.raises(InvalidRequestError, match=message):
        read(text)


@pytest.mark.parametrize("size", [1, 3, 4, 9, 100])
def test_body_slices_respect_the_size_limit_and_concatenate_to_the_whole_body(size):
    body = Spliced([b"abc", b"", memoryview(b"defghi")])
    assert b"".join(body.slices(size)) == b"abcdefghi"
    assert all(0 < len(part) <= size for part in body.slices(size))
    assert body.join_prefix(size) == b"abcdefghi"[:size]


def test_long_body_fragments_are_sent_without_a_copy():
    head, middle, tail = Spliced([b"{", b"a", buffer := bytearray(100_000), b"b", b"}"]).slices(1 << 20)
    assert (head, tail) == (b"{a", b"b}")
    assert middle.obj is buffer


async def test_large_sse_fields_are_replaced_by_placeholders_and_restored_on_sending():
    large = json.dumps({"items": list(range(100_000)), "text": "a" * 1000}).encode()
    folds = Folds()
    events = b"data: {}\n\nevent: done\ndata: %b\n\n: ping\n\ndata: %b\n\ndata: [DONE]\n\n" % (large, large)
    folded = await folds.fold_events(events)
    assert len(folded) < 1000
    assert [bytes(folds.unfold(each)) for each in folded.split(b"\n\n")] == events.split(b"\n\n")
    assert not folds._parts


async def test_merging_responses_gives_the_same_json_if_large_fields_are_temporarily_replaced_by_placeholders():
    def build(seed):
        logprobs = {"tokens": [f"{seed}-{index}" for index in range(20_000)]}
        choice = {"index": 0, "text": LONG + seed, "logprobs": logprobs, "finish_reason": "abort"}
        return encode({"choices": [choice], "usage": {"prompt_tokens": 1, "completion_tokens": 2}})

    folds = Folds()
    whole = [build("a"), build("b")]
    folded = [await folds.fold(each) for each in whole]
    assert max(map(len, folded)) < 400
    assert bytes(folds.unfold(folded[1])) == whole[1]
    for edit in (samples.join, lambda pair: PrefillOutput(pair[0], echoes=True).merge_body(pair[1])):
        assert json.loads(bytes(folds.unfold(edit(folded)))) == json.loads(edit(whole))
    for other in (LONG.encode(), whole[0][:-20]):
        assert await folds.fold(other) == other
