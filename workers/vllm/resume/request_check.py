"""Checks in the API server that a resumed request has the same prompt and settings as on its previous instance.

Never reword the strings that describe settings in this module. Instances exchange them and compare them literally.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import Any

import msgspec

from kvferry.common.protocol.digest import hash_values
from kvferry.common.protocol.trails import Computation, Difference
from kvferry.workers.resume.computation import digest_prompt, find_request_difference
from kvferry.workers.vllm.compat.sampling import adopt_sampling, read_sampling
from kvferry.workers.vllm.identity.inputs import MediaHasher
from kvferry.workers.vllm.identity.timeline import draw_unknown_name

_WATERMARK_FIELDS = ("algorithm", "alpha", "context_width", "deduplicate_contexts", "deduplicate_contexts_max_history", "prf")
# These fields of a prompt describe this server's tokenization, so they are dropped when a resumed request takes the tokens of its
# previous instance.
_PER_TOKEN_FIELDS = ("prompt_echo_mask", "prompt_token_offsets")


class RequestCheck:
    """Checks that a request resumed from another vLLM instance has the same prompt and settings here as it had there.

    It also produces the description of a request that the next instance compares with.

    ``engine`` is the ``VllmConfig``, ``flags`` is the server's parsed command line, and ``tokenizer`` may be None.
    """

    def __init__(self, engine: Any, flags: Any, tokenizer: Any) -> None:
        self._engine = engine
        self._flags = flags
        self._media = MediaHasher(engine)
        self._vocab_size: int = engine.model_config.get_vocab_size()
        self._watermark = _digest_watermark(getattr(engine, "watermark_config", None))
        model = engine.model_config
        masked_tokens = sorted(getattr(model, "masked_token_ids", None) or ())
        self._common = {
            "tokenizer": _digest_vocabulary(tokenizer),
            "logits processors": " ".join(map(str, model.logits_processors or ())),
            "masked tokens": hash_values(masked_tokens) if masked_tokens else "",
        }

    def adopt_prompt(self, prompt: Any, tokens: list[int]) -> Any:
        """Return a rendered ``prompt`` with its token IDs replaced by the ``tokens`` that the previous instance used.

        The prompt is returned unchanged if it is not plain text, or if ``tokens`` is empty or not within the vocabulary.
        """
        is_text = isinstance(prompt, dict) and prompt.get("type") == "token"
        if not is_text or not tokens or min(tokens) < 0 or max(tokens) >= self._vocab_size:
            return prompt
        kept = {name: value for name, value in prompt.items() if name not in _PER_TOKEN_FIELDS}
        return kept | {"prompt_token_ids": tokens}

    def adopt_sampling(self, params: Any, earlier: Computation) -> None:
        """Give ``params`` the token limit and sampling settings of the previous instance.

        If any value is invalid here, ``params`` stays unchanged, and the request is later refused because its settings differ.
        """
        adopt_sampling(params, earlier.sampling, earlier.max_tokens, self._vocab_size)

    def list_parsers(self, body: Any) -> dict[str, str]:
        """Return the parser settings that affect the response to the request ``body``, or all of them if ``body`` is None."""
        if body is not None and not hasattr(body, "tools"):
            return {}
        settings = {"reasoning parser": self._engine.structured_outputs_config.reasoning_parser}
        # Include the chat template's thinking defaults, which tell the reasoning parser whether the output starts as reasoning.
        if settings["reasoning parser"]:
            defaults = getattr(self._flags, "default_chat_template_kwargs", None) or {}
            given = getattr(body, "chat_template_kwargs", None) or {}
            switches = [f"{name}={value}" for name, value in defaults.items() if "think" in name and name not in given]
            settings["thinking defaults"] = " ".join(sorted(switches))
        if body is None or body.tools or getattr(body, "tool_choice", None) not in (None, "none"):
            settings["tool parser"] = getattr(self._flags, "tool_call_parser", None) or ""
            settings["tool strictness"] = getattr(self._flags, "tool_strict_level", None) or ""
        return settings

    def describe(self, request: Any, parsers: Mapping[str, str]) -> Computation:
        """Return the prompt digest, token limit and settings that must match if ``request`` resumes on another instance.

        The fields for the weights and LoRA adapter stay empty until the scheduler reports them.
        """
        params = request.sampling_params
        media = self._media.identify(request)
        if media is None:
            media = draw_unknown_name()
        settings = {**self._common, **parsers, **self._list_sampler_settings(params)}
        return Computation(
            prompt=digest_prompt(request.prompt_token_ids or (), [media] if media else ()),
            max_tokens=min(params.max_tokens, self._count_room(request)),
            sampling=read_sampling(params),
            settings={name: value for name, value in settings.items() if value},
            processor=self._media.identify_processor(request),
        )

    def find_difference(self, request: Any, earlier: Computation, own: Computation, *, is_prefill: bool) -> str | None:
        """Return how a resumed request differs from the original one in its prompt or settings, or None if it does not.

        ``earlier`` describes the request that produced the output so far, and ``own`` the request as this engine would run it.
        """
        difference = find_request_difference(earlier, own, self._count_room(request), is_prefill=is_prefill)
        if difference or is_prefill:
            return difference
        has_adopted = own.max_tokens == earlier.max_tokens and own.sampling | earlier.sampling == own.sampling
        return None if has_adopted else Difference.SAMPLING

    def _count_room(self, request: Any) -> int:
        prompt = request.prompt_embeds if request.prompt_token_ids is None else request.prompt_token_ids
        return int(self._engine.model_config.max_model_len - len(prompt))

    def _list_sampler_settings(self, params: Any) -> dict[str, str]:
        model = self._engine.model_config
        grammars = self._engine.structured_outputs_config
        settings = {}
        if params.structured_outputs is not None:
            backend = getattr(params.structured_outputs, "_backend", None) or grammars.backend
            switches = ("disable_any_whitespace", "disable_additional_properties", "enable_in_reasoning")
            settings["grammar settings"] = " ".join([backend, *(name for name in switches if getattr(grammars, name, False))])
            # An instance that resumes structured output needs the same reasoning parser, because the grammar applies only once
            # that parser has detected the end of the reasoning.
            settings["reasoning parser"] = grammars.reasoning_parser
        if getattr(params, "thinking_token_budget", None) is not None:
            reasoning = getattr(self._engine, "reasoning_config", None)
            delimiters = [getattr(reasoning, f"reasoning_{end}_token_ids", None) for end in ("start", "end")]
            settings["reasoning delimiters"] = hash_values(delimiters)
        if params.logprobs is not None or getattr(params, "logprob_token_ids", None):
            settings["logprobs mode"] = "" if model.logprobs_mode == "raw_logprobs" else model.logprobs_mode
            settings["logprobs format"] = "token IDs" if getattr(self._flags, "return_tokens_as_token_ids", False) else ""
        if params.temperature and getattr(params, "watermarking", False):
            settings["watermark"] = self._watermark
        if params.temperature and params.seed is not None and getattr(model, "use_fp64_gumbel", False):
            settings["sampler precision"] = "float64"
        return settings


def _digest_vocabulary(tokenizer: Any) -> str:
    if tokenizer is None:
        return ""
    encoded = msgspec.msgpack.encode(dict(tokenizer.get_vocab()), order="sorted")
    return hashlib.sha256(encoded).hexdigest()[:32]


def _digest_watermark(config: Any) -> str:
    """Hash vLLM's text watermarking settings, so that an instance that resumes a request can compare them with its own.

    They include a secret key, and the hash leaves this process. The hash is therefore slow, to make guessing expensive, and has
    only 32 bits, so that it does not single out one key.
    """
    if config is None:
        return ""
    salt = repr([getattr(config, name, None) for name in _WATERMARK_FIELDS]).encode()
    return hashlib.pbkdf2_hmac("sha256", str(config.key).encode(), salt, 100_000, dklen=4).hex()
