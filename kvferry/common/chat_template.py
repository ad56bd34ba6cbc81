"""Renders the Jinja chat template that a model publishes with its tokenizer.

The environment matches the one Hugging Face documents: trimmed blocks, ``break``/``continue``, ``tojson``, ``raise_exception``
and ``strftime_now``. It is sandboxed because model files are untrusted. Using transformers instead would import torch, which
costs a router 5 s of CPU and 400 MB.
"""

from __future__ import annotations

import json
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NoReturn

from jinja2 import TemplateError, nodes
from jinja2.ext import Extension, loopcontrols
from jinja2.parser import Parser
from jinja2.sandbox import ImmutableSandboxedEnvironment

from kvferry.errors import ModelFilesError

_SPECIAL = ("bos_token", "eos_token", "unk_token", "sep_token", "pad_token", "cls_token", "mask_token")


class _Generation(Extension):
    """Accepts ``{% generation %}``, which marks assistant text for training and does not change the output."""

    tags = {"generation"}  # noqa: RUF012 - as Jinja declares it

    def parse(self, parser: Parser) -> nodes.Node:
        line = next(parser.stream).lineno
        return nodes.Scope(parser.parse_statements(("name:endgeneration",), drop_needle=True), lineno=line)


class ChatTemplate:
    """A compiled template. ``special_tokens`` defines variables such as ``bos_token``. Raises TemplateError on bad syntax."""

    def __init__(self, source: str, special_tokens: Mapping[str, str]) -> None:
        environment = ImmutableSandboxedEnvironment(trim_blocks=True, lstrip_blocks=True, extensions=[loopcontrols, _Generation])
        environment.filters["tojson"] = _to_json
        environment.globals["raise_exception"] = _raise_exception
        environment.globals["strftime_now"] = time.strftime
        self._template = environment.from_string(source)
        self._special_tokens = dict(special_tokens)

    def render(self, messages: Sequence[Mapping[str, Any]]) -> str:
        """Render the conversation and the generation prompt. Raises TemplateError if the template rejects the messages."""
        absent = {"tools": None, "documents": None}
        return self._template.render(messages=list(messages), add_generation_prompt=True, **absent, **self._special_tokens)


def find_template(model_dir: Path) -> ChatTemplate | None:
    """Load the template from chat_template.jinja or tokenizer_config.json, or return None if the model has none.

    Raises ModelFilesError if the template is unreadable.
    """
    try:
        config = _read_config(model_dir / "tokenizer_config.json")
        source = _source(model_dir, config)
        return None if source is None else ChatTemplate(source, _special_tokens(config))
    except (OSError, ValueError, TemplateError) as error:
        raise ModelFilesError(f"the chat template in {model_dir} cannot be used", why=str(error)) from error


def _read_config(path: Path) -> dict[str, Any]:
    if not path.exists():
        return {}
    config = json.loads(path.read_bytes())
    if not isinstance(config, dict):
        raise ValueError(f"{path.name} is not an object")
    return config


def _source(model_dir: Path, config: Mapping[str, Any]) -> str | None:
    file = model_dir / "chat_template.jinja"
    if file.exists():
        return file.read_text(encoding="utf-8-sig")
    source = config.get("chat_template")
    if isinstance(source, list):  # Named templates; "default" is the one for plain conversations.
        source = next((entry.get("template") for entry in source if entry.get("name") == "default"), None)
    if source is not None and not isinstance(source, str):
        raise ValueError("chat_template is not a string")
    return source


def _special_tokens(config: Mapping[str, Any]) -> dict[str, str]:
    """Read the special tokens, each of which is a string or an object with a ``content`` string."""
    found = {name: config.get(name) for name in _SPECIAL}
    texts = {name: value.get("content") if isinstance(value, dict) else value for name, value in found.items()}
    return {name: text for name, text in texts.items() if isinstance(text, str)}


def _to_json(value: object, indent: int | None = None, ensure_ascii: bool = False, sort_keys: bool = False) -> str:
    """Serialize to JSON without the HTML escaping of Jinja's built-in filter."""
    return json.dumps(value, indent=indent, ensure_ascii=ensure_ascii, sort_keys=sort_keys)


def _raise_exception(message: str) -> NoReturn:
    raise TemplateError(message)
