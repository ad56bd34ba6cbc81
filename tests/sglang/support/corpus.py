"""Requests for each of SGLang's routes, and the response fields that may differ between servers."""

import math

from tests.support.parity import Case

STREAM = {"stream": True, "stream_options": {"include_usage": True}}
GREEDY = {"temperature": 0, "max_new_tokens": 6}
LOGPROBS = {"return_logprob": True, "logprob_start_len": 0, "top_logprobs_num": 2, "token_ids_logprob": [5, 6]}
# A chat stream omits the logprobs of an event without text, so it depends on timing if a token is part of a character.
ASCII = {"logit_bias": dict.fromkeys(map(str, range(60, 90)), 20)}
PATHS = ("/generate", "/v1/completions", "/v1/chat/completions", "/v1/messages", "/v1/responses")
# Other tests rename the weights of the shared pair.
VERSIONS = ("weight_version", "weight_versions", "prefill_weight_versions")
# A single server prefills the prompt once more before it samples, which makes every sample a cache hit.
CACHE_HITS = ("cached_tokens", "cached_tokens_details")


def build_body(name, path):
    """Return a request whose prompt starts with ``name``, so that it is not cached whatever the order of the tests."""
    text = f"{name}: the quick brown fox jumps over the lazy dog."
    common = {"model": "tiny", "temperature": 0}
    chat = common | {"messages": [{"role": "user", "content": text}], "max_tokens": 6}
    return {
        "/generate": {"text": text, "sampling_params": GREEDY},
        "/v1/completions": common | {"prompt": text, "max_tokens": 6},
        "/v1/responses": common | {"input": text, "max_output_tokens": 8},
    }.get(path, chat) | {"cache_salt": name}


def build_corpus():
    cases = {}

    def add(name, path, fields=None, ignored=(), **options):
        body = build_body(f"case {len(cases)}", path) | (fields or {})
        cases[f"{name} {path}"] = Case(path, body, ignored=(*VERSIONS, *ignored), **options)

    for path in PATHS:
        add("plain", path)
        add("stream", path, STREAM if "completions" in path else {"stream": True})
        add("unknown field", path, {"a_future_field": [1]})
        add("surrogate", path, {"user": "\ud83d"}, status=400, handoffs=0)
        invalid = {"sampling_params": {"temperature": -1}} if path == "/generate" else {"temperature": -1}
        add("invalid", path, invalid, status=400, handoffs=0)
    for mode, stream in (("whole", {}), ("streamed", {"stream": True})):
        batch = {"text": ["first of two", "second"]} | stream
        usage = STREAM if stream else {}
        samples = {"sampling_params": GREEDY | {"n": 2}}
        add(f"{mode} logprobs", "/generate", LOGPROBS | stream)
        add(f"{mode} output logprobs", "/generate", LOGPROBS | stream | {"logprob_start_len": -1})
        add(f"{mode} flat logprobs", "/generate", LOGPROBS | stream | {"return_flat_raw_top_logprobs": True})
        add(f"{mode} batch", "/generate", LOGPROBS | batch)
        add(f"{mode} salts", "/generate", batch | {"cache_salt": [f"{mode} red", ""]})
        add(f"{mode} n", "/generate", samples | stream | {"return_logprob": True}, CACHE_HITS)
        add(f"{mode} n of a batch", "/generate", samples | batch, CACHE_HITS)
        add(f"{mode} echo", "/v1/completions", {"echo": True, "logprobs": 2} | stream)
        add(f"{mode} token IDs", "/v1/completions", {"return_token_ids": True, "logprobs": 1} | stream)
        add(f"{mode} salts", "/v1/completions", {"prompt": ["one", "two"], "cache_salt": ["a", "b"]} | stream)
        add(f"{mode} n", "/v1/completions", {"n": 2} | usage)
        add(f"{mode} n of a batch", "/v1/completions", {"n": 3, "prompt": ["one", "two"]} | usage)
        add(f"{mode} n", "/v1/chat/completions", {"n": 2, "return_output_ids_in_sglext": True} | usage)
        add(f"{mode} logprobs", "/v1/chat/completions", {"logprobs": True, "top_logprobs": 2} | ASCII | stream)
    add("one token", "/generate", LOGPROBS | {"sampling_params": GREEDY | {"max_new_tokens": 1}})
    add("request ID", "/generate", {"rid": "my-id"})
    add("put", "/generate", method="PUT")
    add("too few salts", "/generate", {"text": ["a", "b"], "cache_salt": ["a"]}, status=400, handoffs=0)
    add("-Infinity", "/v1/completions", {"logit_bias": {"5": -math.inf}}, status=400, handoffs=0)
    add("details", "/v1/chat/completions", {"return_meta_info": True, "logprobs": True})
    add("chat", "/invocations")
    cases["completion /invocations"] = Case("/invocations", build_body("invoked", "/v1/completions"), ignored=VERSIONS)
    add("labels", "/generate", {"extra_key": "a", "routing_key": "b", "conversation_id": "c", "session_id": "d", "no_logs": True})
    add("embeddings", "/generate", {"text": None, "input_embeds": [[0.5] * 64] * 3}, status=None, handoffs=0)
    add("no output", "/generate", {"sampling_params": {"max_new_tokens": 0}})
    add("minimum", "/generate", {"sampling_params": GREEDY | {"min_new_tokens": 4, "stop_token_ids": [*range(200)]}})
    add("stop at once", "/generate", {"sampling_params": GREEDY | {"stop_token_ids": [*range(256)]}})
    add("stop pattern", "/v1/completions", {"stop_regex": "..", "no_stop_trim": True} | ASCII)
    add("penalties", "/v1/completions", {"frequency_penalty": 2, "repetition_penalty": 1.5, "logit_bias": {"70": 6}})
    add("best of", "/v1/completions", {"best_of": 2, "suffix": "a"}, status=None, handoffs=0)
    add("token IDs", "/v1/chat/completions", {"input_ids": [70, 71, 72]})
    add("stored", "/v1/responses", {"store": True, "metadata": {"a": "b"}, "request_id": "resp_mine"})
    add("count", "/v1/messages/count_tokens", handoffs=0)
    for path, body in {
        "/v1/score": {"model": "tiny", "query": "Is it ", "items": ["red", "blue"], "label_token_ids": [5, 6]},
        "/tokenize": {"prompt": "abc"},
        "/v1/tokenize": {"prompt": "abc"},
        "/detokenize": {"tokens": [70, 71]},
        "/v1/detokenize": {"tokens": [70, 71]},
        "/separate_reasoning": {"text": "<think>a</think>b", "reasoning_parser": "qwen3"},
        "/parse_function_call": {"text": "a", "tool_call_parser": "qwen", "tools": []},
    }.items():
        cases[path] = Case(path, body, handoffs=0)
    for path in ("/v1/models", "/v1/models/tiny", "/get_model_info", "/model_info", "/health_generate", "/ping"):
        ignored = (*VERSIONS, "disaggregation_mode", "served_model_name", "load_format", "root", "radix_cache_disabled")
        cases[path] = Case(path, handoffs=0, method="GET", ignored=ignored)
    return cases


CORPUS = build_corpus()
