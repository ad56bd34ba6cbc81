"""Loads the tokenizer and the chat template of a model directory."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from jinja2 import TemplateError
from tokenizers import Tokenizer

from kvferry.common.chat_template import ChatTemplate, find_template
from kvferry.errors import ContextLengthError, InvalidRequestError, ModelFilesError

_REPLACEMENT = "\N{REPLACEMENT CHARACTER}"


class ModelText:
    """A model's tokenizer and chat template. Thread-safe; call the slow ``*_prompt`` methods off the event loop."""

    def __init__(self, tokenizer: Tokenizer, template: ChatTemplate | None) -> None:
        self._fast = _prepare(tokenizer)
        self._template = template
        vocabulary = self._fast.get_vocab(with_added_tokens=True)
        self.tokens: int = len(vocabulary)
        self._longest_token = max(map(len, vocabulary), default=1)

    def completion_prompt(self, text: str, limit: int) -> tuple[int, ...]:
        """Tokenize a plain prompt, adding special tokens such as BOS.

        Raises ContextLengthError without tokenizing if the text's length alone implies more than ``limit`` tokens.
        """
        return self._encode(text, limit, "prompt", add_special_tokens=True)

    def chat_prompt(self, messages: Sequence[Mapping[str, Any]], limit: int) -> tuple[int, ...]:
        """Apply the chat template and tokenize the result. Raises InvalidRequestError or ContextLengthError."""
        if self._template is None:
            raise InvalidRequestError(
                "messages: the model has no chat template", hint="Send a plain prompt to /v1/completions.", field="messages"
            )
        try:
            text = self._template.render(messages)
        except TemplateError as error:
            raise InvalidRequestError(
                "messages: the model's chat template refuses the conversation", why=str(error), field="messages"
            ) from error
        return self._encode(text, limit, "messages", add_special_tokens=False)

    def decode(self, ids: Sequence[int]) -> str:
        """Detokenize ``ids``, skipping special tokens."""
        text: str = self._fast.decode(list(ids), skip_special_tokens=True)
        return text

    def shown(self, token_id: int) -> tuple[str, bytes | None]:
        """Return a token's text and bytes for a logprobs entry.

        A token that is not valid UTF-8 appears as ``bytes:\\xe4\\xbd``. The bytes are None if they cannot be recovered.
        """
        text: str = self._fast.decode([token_id], skip_special_tokens=False)
        if _REPLACEMENT not in text:
            # Decode it in second position, because some decoders drop the leading space of the first token.
            text = self._fast.decode([token_id, token_id], skip_special_tokens=False)[len(text) :]
            return text, text.encode()
        raw = _raw_bytes(self._fast.id_to_token(token_id) or "")
        return ("bytes:" + "".join(f"\\x{byte:02x}" for byte in raw), raw) if raw else (text, None)

    def _encode(self, text: str, limit: int, field: str, *, add_special_tokens: bool) -> tuple[int, ...]:
        at_least = len(text.encode()) // (4 * self._longest_token)
        if at_least > limit:
            raise ContextLengthError(
                f"{field}: has at least {at_least} tokens, and the model's maximum context length is {limit} tokens", field=field
            )
        # Unlike encode, encode_batch releases the GIL.
        ids = tuple(self._fast.encode_batch([text], add_special_tokens=add_special_tokens)[0].ids)
        if not ids:
            raise InvalidRequestError(f"{field}: must not be empty", why="it has no tokens", field=field)
        return ids


def _prepare(tokenizer: Any) -> Any:
    """Return the object that encodes and decodes, without the truncation and padding that would silently change prompts."""
    if hasattr(tokenizer, "compile"):  # tokenizers 1.0 and newer
        tokenizer.truncation = tokenizer.padding = None
        return tokenizer.compile()
    tokenizer.no_truncation()
    tokenizer.no_padding()
    return tokenizer


def _raw_bytes(token: str) -> bytes | None:
    """Return the bytes of a vocabulary entry in byte-level BPE or byte-fallback (<0xE4>) notation."""
    fallback = re.fullmatch(r"<0x([0-9A-F]{2})>", token)
    if fallback:
        return bytes.fromhex(fallback[1])
    found = [_BYTE_OF.get(character) for character in token]
    return None if None in found else bytes(byte for byte in found if byte is not None)


def _byte_level_alphabet() -> dict[str, int]:
    """Byte-level BPE writes a printable byte as itself and the others, in order, as the characters from U+0100."""
    printable = {*range(0x21, 0x7F), *range(0xA1, 0xAD), *range(0xAE, 0x100)}
    others = [byte for byte in range(256) if byte not in printable]
    return {chr(byte): byte for byte in printable} | {chr(0x100 + index): byte for index, byte in enumerate(others)}


_BYTE_OF = _byte_level_alphabet()


def load(model_dir: Path) -> ModelText:
    """Load a tokenizer and chat template from local files. Raises ModelFilesError."""
    try:
        if not model_dir.is_dir():
            raise ModelFilesError(f"there is no model directory {model_dir}")
    except OSError as error:
        raise ModelFilesError(f"the model directory {model_dir} cannot be read", why=str(error)) from error
    template = find_template(model_dir)
    try:
        return ModelText(Tokenizer.from_str((model_dir / "tokenizer.json").read_text("utf-8-sig")), template)
    except Exception as error:  # the library raises bare Exceptions for whatever is wrong with the file
        hint = "The model directory needs a tokenizer.json."
        raise ModelFilesError(f"the tokenizer in {model_dir} cannot be loaded", why=str(error), hint=hint) from error
