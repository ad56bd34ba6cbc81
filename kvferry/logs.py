"""Logging set-up: one line per event on standard error, with ``key=value`` fields."""

from __future__ import annotations

import logging
import sys

from kvferry.errors import ConfigError
from kvferry.redact import redact
from kvferry.values import parse_choice

__all__ = ["LEVELS", "parse_level", "set_up", "shown"]

LEVELS = ("debug", "info", "warning", "error", "critical")

# These libraries log every request, and their debug output includes headers and signed URLs.
_HTTP_CLIENTS = ("httpx", "httpx2", "httpcore", "httpcore2", "huggingface_hub", "urllib3")


class _RedactingFormatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        line = super().format(record)
        return redact(line) if "://" in line else line


def parse_level(text: str) -> str:
    """Return the entry of :data:`LEVELS` that ``text`` names; ``warn`` means ``warning``. Raises ValueError otherwise."""
    return "warning" if text.strip().lower() == "warn" else parse_choice(text, LEVELS)


def set_up(process: str, level: str) -> None:
    """Send this process's log records to standard error, tagged with ``process``. Raises ConfigError for an unknown level."""
    root = logging.getLogger()
    try:
        root.setLevel(parse_level(level).upper())
    except ValueError as error:
        raise ConfigError(f"log level {level!r} is unknown", why=str(error)) from None
    handler = logging.StreamHandler(sys.stderr)
    line_format = "%(asctime)s %(levelname)-7s %(tag)s %(name)s %(message)s"
    handler.setFormatter(_RedactingFormatter(line_format, defaults={"tag": process}))
    root.handlers[:] = [handler]
    for name in _HTTP_CLIENTS:
        logging.getLogger(name).setLevel(max(root.level, logging.WARNING))


def shown(**fields: object) -> str:
    """Format keyword arguments as ``request=r1 bytes=42``, omitting None values."""
    return " ".join(f"{name}={value}" for name, value in fields.items() if value is not None)
