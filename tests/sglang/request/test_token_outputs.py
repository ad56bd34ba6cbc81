"""Every per-token output of SGLang equals that of a single server, or is refused by name.

The fields come from SGLang's source, so a release with a new output fails here until it has a case.
"""

import ast
import itertools
import re
from pathlib import Path

import pytest

from tests.sglang.support.corpus import ASCII, CACHE_HITS, GREEDY, VERSIONS, build_body
from tests.sglang.support.servers import PYTHON
from tests.support.parity import Case

GENERATE = "/generate"
COMPLETIONS = "/v1/completions"
CHAT = "/v1/chat/completions"
RESPONSES = "/v1/responses"
REQUESTS = {
    GENERATE: ("managers/io_struct.py", "GenerateReqInput"),
    COMPLETIONS: ("entrypoints/openai/protocol.py", "CompletionRequest"),
    CHAT: ("entrypoints/openai/protocol.py", "ChatCompletionRequest"),
    RESPONSES: ("entrypoints/openai/protocol.py", "ResponsesRequest"),
    "/v1/messages": ("entrypoints/anthropic/protocol.py", "AnthropicMessagesRequest"),
}
SELECTS_OUTPUT = re.compile(r"return|logprob|logits|echo|include|hidden|expert|topk|entropy|_start_len|_to_pool|_delimiter")

LOGPROBS = {"return_logprob": True, "logprob_start_len": 0, "top_logprobs_num": 2}
FLAT = {"return_flat_raw_top_logprobs": True, "return_flat_raw_output_top_logprobs": True}
MASK = {"return_sampling_mask": True}
FLAT_MASK = MASK | {"return_flat_raw_sampling_mask": True}
EXPERTS = {"return_routed_experts": True}
DETAILS = {"return_meta_info": True}
LAST_STATE = {"return_hidden_states": "last"}
ALL_STATES = {"return_hidden_states": True}
STREAM = {"stream": True}
CHAT_LOGPROBS = {"logprobs": True, "top_logprobs": 2} | ASCII
COMMON = [EXPERTS, EXPERTS | STREAM, *(EXPERTS | {"routed_experts_start_len": start} for start in (5, -1))]
OPENAI = [
    *COMMON,
    EXPERTS | STREAM | {"stream_options": {"include_usage": True}},
    EXPERTS | {"n": 2},
    ALL_STATES,
    {"return_token_ids": True},
]
# Each is compared with outputs of one, two and six tokens.
EQUAL = {
    GENERATE: [
        *COMMON,
        EXPERTS | {"text": ["first of two", "second"]},
        LOGPROBS | {"token_ids_logprob": [5, 6], "return_text_in_logprobs": True},
        LOGPROBS | FLAT,
        MASK | {"sampling_logprobs_mode": "support"},
        MASK | STREAM,
        FLAT_MASK | {"return_flat_raw_sampling_mask_b64": True},
        {"return_prompt_token_ids": True, "return_entropy": True, "return_bytes": True},
    ],
    COMPLETIONS: [*OPENAI, {"echo": True, "logprobs": 2}, {"echo": True, "logprobs": 0}, {"echo": True, "logprobs": 1} | STREAM],
    CHAT: [
        *OPENAI,
        EXPERTS | DETAILS,
        CHAT_LOGPROBS | DETAILS | {"return_flat_raw_output_top_logprobs": True},
        FLAT_MASK | DETAILS | {"sampling_logprobs_mode": "support", "return_flat_raw_sampling_mask_b64": True},
        {"return_prompt_token_ids": True},
        EXPERTS | STREAM | {"return_input_ids_in_sglext": True, "return_output_ids_in_sglext": True},
        EXPERTS | STREAM | {"return_output_ids_in_sglext": True, "n": 2},
    ],
    RESPONSES: [{"include": ["message.output_text.logprobs"], "top_logprobs": 2}],
}
# The decode instance computes nothing for an output of one token, so that is refused.
EQUAL_AFTER_ONE_TOKEN = {
    COMPLETIONS: [LAST_STATE, LAST_STATE | STREAM],
    CHAT: [LAST_STATE, LAST_STATE | STREAM, LAST_STATE | DETAILS],
}
REFUSED = {
    GENERATE: [
        {"return_indexer_topk": True},
        EXPERTS | {"sampling_params": {"max_new_tokens": 0}},
        ALL_STATES,
        {"return_hidden_states": [False, True], "text": ["a", "b"]},
    ],
    COMPLETIONS: [EXPERTS | STREAM | {"prompt": ["a", "b"]}],
    CHAT: [ALL_STATES | DETAILS],
}
NOT_COMPARED = {
    "token_ids_logprob_rows": "SGLang refuses it with disaggregation",
    "return_cached_tokens_details": "counts for the whole request",
    "return_spec_tokens_details": "counts for the whole request",
    "return_flat_raw_top_logprobs_b64": "another encoding of return_flat_raw_top_logprobs, whose floats cannot be rounded",
    "multi_item_delimiter_indices": "set by /v1/score, which the router does not serve",
    "token_indices_to_pool": "set by /v1/score, which the router does not serve",
}
LOGPROB_NAME_PARTS = ("input", "output"), ("token", "top", "token_ids"), ("logprobs",), ("val", "idx")
# All that a scheduler reports about a request, by what covers it.
OUTPUTS = {
    "any request": "finished_reasons output_strs output_ids_flat output_ids_offsets completion_tokens reasoning_tokens "
    "dp_ranks request_stats weight_versions",
    "return_logprob": "input_top_logprobs_val_flat input_top_logprobs_idx_flat input_top_logprobs_flat_null_prefix "
    "input_top_logprobs_weights " + " ".join(map("_".join, itertools.product(*LOGPROB_NAME_PARTS))),
    "the field of that name": "output_token_sampling_mask output_hidden_states routed_experts indexer_topk",
    "SGLang, which hands it off with the first token": "customized_info",
    "SGLang, which refuses it with disaggregation": "prefill_weight_versions beam_search_output",
    "nothing, as it is not per token": "spec_verify_ct spec_num_correct_drafts spec_num_block_accept_tokens spec_num_cap_tokens "
    "spec_correct_drafts_histogram spec_cap_lens_histogram",
    "nothing, as it reaches no response": "output_token_entropy_val placeholder_tokens_idx placeholder_tokens_val token_steps",
}


def list_fields(file, name):
    """Return the fields of a class in SGLang, with those of its bases in the same file."""
    [source] = Path(PYTHON).parents[1].glob(f"lib/*/site-packages/sglang/srt/{file}")
    classes = {node.name: node for node in ast.parse(source.read_text()).body if isinstance(node, ast.ClassDef)}

    def collect(node):
        inherited = (collect(classes[base.id]) for base in node.bases if getattr(base, "id", None) in classes)
        return {each.target.id for each in node.body if isinstance(each, ast.AnnAssign)}.union(*inherited)

    return collect(classes[name])


def list_cases(table):
    return [
        pytest.param(path, fields, id=f"{path} {number} {' '.join(fields)}")
        for path, cases in table.items()
        for number, fields in enumerate(cases)
    ]


def build_case(path, fields, num_tokens):
    limits = {
        GENERATE: {"sampling_params": GREEDY | {"max_new_tokens": num_tokens}},
        RESPONSES: {"max_output_tokens": num_tokens},
    }
    body = build_body("outputs", path) | limits.get(path, {"max_tokens": num_tokens}) | fields
    return Case(path, body, ignored=(*VERSIONS, *CACHE_HITS, "dp_rank", "num_retractions", "response_sent_to_client_ts"))


@pytest.fixture(scope="module")
def single(moe):
    server = moe.servers.start_sglang("single", *moe.flags).wait()
    yield server
    server.kill()


@pytest.mark.sglang_ci
@pytest.mark.parametrize("path", REQUESTS)
def test_every_request_field_that_selects_an_output_has_a_test_case(path):
    fields = list_fields(*REQUESTS[path])
    assert "stream" in fields
    covered = {name for table in (EQUAL, EQUAL_AFTER_ONE_TOKEN, REFUSED) for case in table.get(path, ()) for name in case}
    assert set(filter(SELECTS_OUTPUT.search, fields)) - covered - set(NOT_COMPARED) == set()


@pytest.mark.sglang_ci
def test_sglangs_batch_output_has_exactly_the_known_fields():
    fields = list_fields("managers/io_struct.py", "BatchStrOutput") - list_fields("managers/io_struct.py", "BaseBatchReq")
    assert fields == set(" ".join(OUTPUTS.values()).split())


@pytest.mark.parametrize("num_tokens", [1, 2, 6])
@pytest.mark.parametrize(("path", "fields"), list_cases(EQUAL))
def test_per_token_output_fields_of_a_disaggregated_request_equal_those_of_a_single_server(moe, single, path, fields, num_tokens):
    response = build_case(path, fields, num_tokens).compare(single.url, moe.router.url)
    assert bool(re.search(r'"routed_experts":"[^"]{32}', response.text)) == ("return_routed_experts" in fields)


@pytest.mark.parametrize("fields", [LOGPROBS, LOGPROBS | {"token_ids_logprob": [5, 6]}], ids=["top", "token IDs"])
def test_logprobs_request_for_zero_new_tokens_gets_the_same_response_as_from_a_single_server(moe, single, fields):
    build_case(GENERATE, fields, 0).compare(single.url, moe.router.url)


@pytest.mark.parametrize("num_tokens", [2, 6])
@pytest.mark.parametrize(("path", "fields"), list_cases(EQUAL_AFTER_ONE_TOKEN))
def test_last_hidden_state_equals_that_of_a_single_server(moe, single, path, fields, num_tokens):
    assert re.search(r'"hidden_states":\[-?\d', build_case(path, fields, num_tokens).compare(single.url, moe.router.url).text)


@pytest.mark.sglang_ci
@pytest.mark.parametrize(("path", "fields"), list_cases(REFUSED) + list_cases(EQUAL_AFTER_ONE_TOKEN))
def test_output_that_a_disaggregated_request_cannot_return_is_named_in_the_refusal(moe, path, fields):
    response = build_case(path, fields, 1).send(moe.router.url)
    assert f"{next(iter(fields))}: is not available" in response.text
    assert response.status_code == 400 or (response.status_code, fields.get("stream")) == (200, True)
