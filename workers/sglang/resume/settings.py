"""Keeps a request's settings the same when its generation resumes on another SGLang server.

It describes the settings that affect this server's output, for comparison with the other server's. It also gives a resumed
request its original sampling settings.
"""

from __future__ import annotations

import hashlib
import re
from typing import Any

import msgspec

from kvferry.common.protocol.digest import hash_values
from kvferry.workers.sglang.checks.needs import WATERMARK_OPTIONS
from kvferry.workers.sglang.compat.media import identify_processor

# These patterns detect tool definitions and media URLs in a request's JSON body without parsing it. The text of a chat message
# cannot match them, because quotes inside JSON strings are escaped.
_TOOLS = re.compile(rb'"tools"\s*:\s*\[\s*\{')
_MEDIA_URL = re.compile(rb'url"\s*:\s*"(?!data:)')
_GRAMMARS = ("json_schema", "regex", "ebnf", "structural_tag")
_GRAMMAR_OPTIONS = (
    "grammar_backend",
    "constrained_json_whitespace_pattern",
    "constrained_json_disable_any_whitespace",
    "constrained_json_max_whitespace_cnt",
)
_WATERMARK_HASH_ROUNDS = 200_000


class _Sampling(msgspec.Struct):
    """The ``SamplingParams`` fields that a resumed request takes from its previous instance.

    The request body does not determine them, because each server's ``--preferred-sampling-params`` can set other defaults.
    """

    temperature: float | None = None
    top_p: float | None = None
    top_k: int | None = None
    min_p: float | None = None
    frequency_penalty: float | None = None
    presence_penalty: float | None = None
    repetition_penalty: float | None = None
    min_new_tokens: int | None = None
    sampling_seed: int | None = None
    stop_token_ids: set[int] | None = None
    ignore_eos: bool | None = None
    no_stop_trim: bool | None = None
    skip_special_tokens: bool | None = None
    spaces_between_special_tokens: bool | None = None


def describe_sampling(params: Any) -> dict[str, Any]:
    """Return the sampling settings that a resumed request must keep, from normalized ``SamplingParams``."""
    values = {name: getattr(params, name) for name in _Sampling.__struct_fields__}
    if values.get("stop_token_ids"):
        values["stop_token_ids"] = sorted(values["stop_token_ids"])
    return values


def adopt_sampling(params: dict[str, Any], sampling: dict[str, Any]) -> dict[str, Any]:
    """Return a request's sampling parameters with those of its earlier attempt. Raises ValueError if one is malformed."""
    try:
        checked = msgspec.structs.asdict(msgspec.convert(sampling, _Sampling))
    except msgspec.ValidationError as error:
        raise ValueError(f"the trail has invalid sampling settings: {error}") from None
    return params | {name: sampling[name] for name in checked if name in sampling}


class Settings:
    """The server settings that affect responses, and that must be equal on an instance that resumes one."""

    def __init__(self, manager: Any) -> None:
        self._manager = manager
        tokenizer = manager.tokenizer
        self._common = {"tokenizer": _hash_vocabulary(tokenizer), "watermark": self._hash_watermark()}
        self._chat = {
            "reasoning parser": self._read("reasoning_parser"),
            "strict thinking": self._read("enable_strict_thinking"),
        }
        self._tool_parser = self._read("tool_call_parser")
        self._grammar_options = [self._read(name) for name in _GRAMMAR_OPTIONS]
        self._media_options = self._read("mm_process_config")
        end_tokens = {getattr(tokenizer, "eos_token_id", None)} - {None}
        end_tokens.update(manager.model_config.hf_eos_token_id or ())
        end_tokens.update(getattr(tokenizer, "additional_stop_token_ids", None) or ())
        self._end_tokens = " ".join(sorted(map(str, end_tokens)))

    @property
    def has_parsers(self) -> bool:
        return bool(self._tool_parser or self._chat["reasoning parser"])

    def describe(self, path: str, body: bytes, params: Any, media: Any) -> dict[str, str]:
        """Return the settings that another instance must share to resume a request with these ``params`` and ``media``."""
        settings = dict(self._common)
        if not path.endswith("/v1/completions"):
            settings |= self._chat
            if self._tool_parser and _TOOLS.search(body):
                settings["tool parser"] = self._tool_parser
        if not params.ignore_eos:
            settings["end-of-sequence tokens"] = self._end_tokens
        # An instance that resumes the request must use the same stop strings. An equal request body does not ensure that, because
        # a server's chat template can add stop strings.
        if params.stop_strs or params.stop_regex_strs:
            settings["stop strings"] = hash_values(sorted(params.stop_strs), sorted(params.stop_regex_strs))
        if params.logit_bias:
            settings["logit bias"] = hash_values(sorted(params.logit_bias.items()))
        if any(grammars := [getattr(params, name) for name in _GRAMMARS]):
            settings["grammar"] = hash_values(grammars, self._grammar_options)
        if media is not None:
            # A URL can yield other content when the next instance downloads it, so for a request with media URLs, that instance
            # must also match SGLang's hashes of the media. Inline media cannot change, and their hashes are left out: they also
            # depend on the model's path, and so could make an instance refuse equal media.
            downloads = media.mm_items if _MEDIA_URL.search(body) else ()
            settings["media"] = hash_values(self._media_options, [item.identity for item in downloads])
        return {name: value for name, value in settings.items() if value}

    def identify_processor(self, media: Any) -> str:
        """Return the digest of the processor of a request's ``media``, or "" if it has none."""
        return "" if media is None else identify_processor(self._manager)

    def _read(self, name: str) -> str:
        """Return an SGLang server option as text, which is empty if it is off."""
        return str(self._manager.config_value(name) or "")

    def _hash_watermark(self) -> str:
        """Hash SGLang's text watermarking options, so that an instance that resumes a request can compare them with its own.

        The options include secret keys that may be short, and the hash leaves this process. It uses the slow PBKDF2, to make
        guessing the keys from it expensive.
        """
        if not self._read("enable_watermark"):
            return ""
        options = [self._read(f"watermark_{name}") for name in WATERMARK_OPTIONS.split()]
        return hashlib.pbkdf2_hmac("sha256", repr(options).encode(), b"kvferry watermark", _WATERMARK_HASH_ROUNDS, 8).hex()


def _hash_vocabulary(tokenizer: Any) -> str:
    try:
        return hash_values(sorted(tokenizer.get_vocab().items()))
    except (AttributeError, NotImplementedError):
        # The server has no tokenizer, or one that cannot list its vocabulary. Use the tokenizer's class name in place of the
        # hash, for the comparison with an instance that resumes a request.
        return type(tokenizer).__name__
