"""What the scheduler learns from a request's fields, and from its response."""

import json
import math
from unittest import mock

import pytest

from kvferry.router.backends.proxy.stated_work import StatedWork, read_stated_work
from kvferry.router.payloads.bodies import read
from kvferry.router.request import steps
from kvferry.router.request.feedback import Feedback
from kvferry.router.scheduling.policy import Demand

CHAT = "/v1/chat/completions"
COMPLETIONS = "/v1/completions"


def describe(path, body):
    return read_stated_work(path, read(json.dumps(body).encode()))


@pytest.mark.parametrize(
    ("path", "body", "expected"),
    [
        (COMPLETIONS, {"prompt": [1, 2], "max_tokens": None}, (16,)),
        (COMPLETIONS, {"prompt": ["a", "b"], "n": 3, "max_tokens": "9", "ignore_eos": True}, (9, 9, 6)),
        (COMPLETIONS, {"max_tokens": 9.0, "ignore_eos": True, "stop": "x", "min_tokens": 2}, (9, 2)),
        (COMPLETIONS, {"max_tokens": 0}, (1,)),
        (CHAT, {"ignore_eos": True}, ()),
        (CHAT, {"max_tokens": 5, "max_completion_tokens": 7, "min_tokens": 99}, (7, 7)),
        (f"{CHAT}/batch", {"messages": [[], []]}, (0, 0, 2)),
        ("/v1/responses", {"max_output_tokens": 5}, (5,)),
        ("/v1/messages", {"max_tokens": 5}, (5,)),
        ("/inference/v1/generate", {"sampling_params": {"max_tokens": 5, "n": 2}}, (5, 0, 2)),
        ("/generate", {"text": "a", "image_data": ["a", "b"]}, (128, 0, 1, 2)),
        ("/generate", {"sampling_params": {"max_new_tokens": None, "min_new_tokens": 3}}, (0, 3)),
        ("/generate", {"input_ids": [[1], [2]], "sampling_params": [{"max_new_tokens": 500}, {}]}, (500, 0, 2)),
        ("/v1/embeddings", {"input": ["a", "b"]}, (1,)),
        ("/v1/audio/transcriptions", {}, (0, 0, 1, 1)),
    ],
)
def test_each_api_states_its_work(path, body, expected):
    assert describe(path, body) == StatedWork(*expected)


@pytest.mark.parametrize("size", [1, 5000], ids=["parsed", "unparsed"])
def test_prompts_and_media_are_counted_at_any_size(size):
    text = '"type":"image"' * size
    blocks = [{"type": "text", "text": text}, {"type": "input_audio"}, {"type": "tool_result", "content": [{"type": "image"}]}]
    assert describe(CHAT, {"messages": [{"content": blocks}] * 5}).num_media == 10
    assert describe(COMPLETIONS, {"prompt": [text] * 9}).num_samples == 9
    assert describe(COMPLETIONS, {"prompt": [[1] * size] * 9}).num_samples == 9


@pytest.mark.parametrize("path", [CHAT, COMPLETIONS, f"{CHAT}/batch", "/generate"])
def test_junk_gives_bounded_numbers(path):
    for junk in (-1, math.nan, math.inf, 10**400, "9" * 5000, "²", True, [], [None, {"type": []}], {"a": 1}):
        body = dict.fromkeys(("max_tokens", "max_new_tokens", "min_tokens", "n", "ignore_eos", "prompt", "messages"), junk)
        for params in (junk, body):
            work = describe(path, body | {"sampling_params": params})
            assert all(type(each) is int and 0 <= each <= 1 << 20 for each in work)
            assert work.num_samples


@pytest.mark.parametrize(
    ("outputs", "num_recorded", "expected"),
    [
        pytest.param([b'data: {"usage":{"output_tokens":50}}', b"data: {}"], 0, 50, id="usage"),
        pytest.param([b"data: {}"] * 2, 40, 40, id="recording"),
        pytest.param([b"data: {}"] * 2, 0, 5, id="events"),
        pytest.param(
            [b'{"meta_info":{"finish_reason":%b,"completion_tokens":7}}' % each * 2 for each in (b"null", b"{}")],
            0,
            14,
            id="batch",
        ),
    ],
)
def test_scheduler_gets_the_tokens_of_all_samples(outputs, num_recorded, expected):
    flight = mock.Mock(demand=Demand("m", num_samples=2), tokens_per_event=2.5)
    feedback = Feedback(flight, lambda: 0)
    feedback.follow(lambda: num_recorded, is_resumed=False)
    for output in outputs:
        feedback.note_event(steps.Decoded(last=False), output)
    feedback.finish(is_complete=True)
    flight.finish.assert_called_once_with(0, expected)


def test_second_move_deducts_only_the_output_since_the_first():
    feedback = Feedback(mock.Mock(demand=Demand("m", max_output_tokens=90, min_output_tokens=5, num_samples=2)), lambda: 0)
    feedback.follow(iter([20, 60]).__next__, is_resumed=True)
    assert feedback.describe_rest(Demand("m", max_output_tokens=100)) == Demand("m", max_output_tokens=70)
