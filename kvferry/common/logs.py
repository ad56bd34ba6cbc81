"""Logging set-up: one line per event on standard error, as text with ``key=value`` fields or as JSON."""

from __future__ import annotations

import json
import logging
import math
import sys
from collections.abc import Callable, Mapping
from datetime import datetime
from enum import Enum

from kvferry.common.backports import UTC
from kvferry.common.printable import escape_unprintable
from kvferry.common.redact import redact, redact_headers
from kvferry.common.values import parse_choice
from kvferry.errors import ConfigError

LEVELS = ("debug", "info", "warning", "error", "critical")

# These HTTP client libraries log every request, and their debug output includes headers and signed URLs.
_HTTP_CLIENTS = ("httpx", "httpx2", "httpcore", "httpcore2", "huggingface_hub", "urllib3")

_context_sources: list[Callable[[], Mapping[str, str]]] = []


class LogFormat(Enum):
    TEXT = "text"
    JSON = "json"


class _Fields(str):  # noqa: SLOT000 - it needs an attribute
    """The ``key=value`` text that :func:`shown` returns. It also keeps the original values, for the JSON log formatter."""

    values: dict[str, object]


class _JsonFormatter(logging.Formatter):
    def __init__(self, process: str) -> None:
        super().__init__()
        self._process = process

    def format(self, record: logging.LogRecord) -> str:
        fields = {name: value for each in record.args or () if isinstance(each, _Fields) for name, value in each.values.items()}
        entry = {
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
            "level": record.levelname.lower(),
            "process": self._process,
            "logger": record.name,
            "message": record.getMessage(),
            "request_id": fields.pop("request", None),
            **{name: value for source in _context_sources for name, value in source().items()},
            "exception": self.formatException(record.exc_info) if record.exc_info else None,
            "fields": fields or None,
        }
        return json.dumps(_to_json(entry))


def _to_json(value: object) -> object:
    """Return ``value`` in JSON types, without None entries and credentials."""
    if isinstance(value, dict):
        return {str(name): _to_json(each) for name, each in value.items() if each is not None}
    if isinstance(value, int) or (isinstance(value, float) and math.isfinite(value)):
        return value
    return _redact(str(value))


def _redact(text: str) -> str:
    # The redaction patterns cost more than the rest of formatting, so run them only on records with a telltale word.
    lowered = text.lower()
    if any(word in lowered for word in ("authorization", "bearer", "-key", "-token")):
        text = redact_headers(text)
    return redact(text) if "://" in text else text


class _TextFormatter(logging.Formatter):
    """Escapes control characters, and indents tracebacks, so that no text from a user can pose as a record of its own."""

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802
        return escape_unprintable(_redact(super().formatMessage(record)))

    def format(self, record: logging.LogRecord) -> str:
        line, _, traceback = super().format(record).partition("\n")
        return "\n  ".join([line, *map(escape_unprintable, _redact(traceback).split("\n"))]) if traceback else line


def parse_level(text: str) -> str:
    """Return the entry of :data:`LEVELS` that ``text`` names; ``warn`` means ``warning``. Raises ValueError otherwise."""
    return "warning" if text.strip().lower() == "warn" else parse_choice(text, LEVELS)


def set_up(process: str, level: str, log_format: LogFormat = LogFormat.TEXT) -> None:
    """Send this process's log records to standard error, tagged with ``process``. Raises ConfigError for an unknown level."""
    root = logging.getLogger()
    try:
        root.setLevel(parse_level(level).upper())
    except ValueError as error:
        raise ConfigError(f"log level {level!r} is unknown", why=str(error)) from None
    handler = logging.StreamHandler(sys.stderr)
    if log_format is LogFormat.JSON:
        handler.setFormatter(_JsonFormatter(process))
        logging.captureWarnings(True)
    else:
        line_format = "%(asctime)s %(levelname)-7s %(tag)s %(name)s %(message)s"
        handler.setFormatter(_TextFormatter(line_format, defaults={"tag": process}))
    root.handlers[:] = [handler]
    for name in _HTTP_CLIENTS:
        logging.getLogger(name).setLevel(max(root.level, logging.WARNING))


def add_context(source: Callable[[], Mapping[str, str]]) -> None:
    """Add the keys that ``source`` returns to every JSON record. It is called in the task that logs."""
    _context_sources.append(source)


def shown(**fields: object) -> str:
    """Format keyword arguments as ``request=r1 bytes=42``, omitting None values.

    Control characters are escaped here too, because a connector logs through its engine's handlers.
    """
    text = _Fields(escape_unprintable(" ".join(f"{name}={value}" for name, value in fields.items() if value is not None)))
    text.values = fields
    return text
