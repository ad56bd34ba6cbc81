"""Dividing SGLang requests into samples, and completing responses with the prefill instance's."""

import base64
import json

import pytest

from kvferry.errors import InvalidRequestError
from kvferry.router.backends.sglang import samples
from kvferry.router.backends.sglang.prefill_output import PrefillOutput


def merge(prefill, decode):
    return json.loads(PrefillOutput(json.dumps(prefill).encode(), echoes=False).merge_body(json.dumps(decode).encode()))


def encode(rows):
    return base64.b64encode(rows).decode()


@pytest.mark.parametrize("holder", ["meta_info", "sglext"])
def test_routed_experts_cover_the_prompt_and_the_output(holder):
    prefill, decode = ({holder: {"finish_reason": "length", "routed_experts": encode(rows)}} for rows in (b"1234", b"5678"))
    assert merge(prefill, decode)[holder]["routed_experts"] == encode(b"12345678")


def test_unknown_meta_info_fields_of_prefill_and_decode_are_merged():
    prefill = {"input_future": [1, 2], "output_future": [[3]], "only_in_prefill": 4, "completion_tokens": 1}
    decode = {"input_future": [], "output_future": [None, [5]], "completion_tokens": 2, "finish_reason": "length"}
    merged = merge([{"meta_info": prefill}], [{"meta_info": decode}])[0]["meta_info"]
    assert merged == decode | {"input_future": [1, 2], "output_future": [[3], [5]], "only_in_prefill": 4}


def test_samples_get_the_seeds_that_sglang_derives():
    seeds = [7, 7 + 0x9E3779B97F4A7C15 - 2**64, 7 + 2 * 0x9E3779B97F4A7C15 - 2**64]
    assert samples.split("/v1/chat/completions", {"n": 3, "seed": 7}) == [{"n": 1, "seed": seed} for seed in seeds]
    divided = samples.split("/generate", {"sampling_params": [{"n": 3, "sampling_seed": 7}]})
    assert [each["sampling_params"][0]["sampling_seed"] for each in divided] == seeds


@pytest.mark.parametrize("params", [None, [], [1], {"n": 0}, {"n": "2"}, {"n": 2, "beam_width": 4}, [{"n": 2}, {"n": 3}]])
def test_parallel_sampling_is_not_fanned_out_for_beam_search_or_invalid_or_differing_sample_counts(params):
    assert samples.split("/generate", {"sampling_params": params}) == [{"sampling_params": params}]


def test_request_for_more_than_128_completions_is_rejected():
    with pytest.raises(InvalidRequestError, match="at most 128"):
        samples.split("/v1/completions", {"n": 129})


@pytest.mark.parametrize("rows", [None, ""])
def test_prefill_routed_experts_are_not_merged_into_an_aborted_decode_response_that_has_none(rows):
    decode = {"meta_info": {"finish_reason": {"type": "abort"}} | ({} if rows is None else {"routed_experts": rows})}
    assert merge({"meta_info": {"routed_experts": encode(b"1234")}}, decode) == decode
    decode = {"choices": [{"index": 0, "finish_reason": "abort"}]}
    assert merge({"choices": [{"index": 0}], "sglext": {"routed_experts": encode(b"1234")}}, decode) == decode
