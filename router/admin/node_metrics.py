"""Formats the metrics that have a series for each pool or instance. Pure.

A TP8 instance has over a hundred series, and prometheus_client takes about 20 microseconds for each. Here a sidecar's lines are
formatted once, and a scrape only inserts their values.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import groupby
from operator import itemgetter

import msgspec

from kvferry.common.metrics import TABLE, Kind, Metric, Metrics

_ROWS = {row.name: row for row in TABLE if "node" in row.labels}
_SOURCES_PER_CHUNK = 256
_decode_series = msgspec.json.Decoder(list[tuple[str, list[str]]]).decode

# A metric's name, its lines with a placeholder for each value, and the start and end of those values.
_Template = tuple[str, bytes, int, int]


def unregister_node_metrics(metrics: Metrics) -> None:
    """Leave these metrics out of what prometheus_client formats."""
    for row in _ROWS.values():
        metrics.registry.unregister(metrics.gauge(row.name) if row.kind is Kind.GAUGE else metrics.counter(row.name))


class NodeMetrics:
    """The text of one scrape. It takes over the templates of the ``previous`` one that are still in use."""

    def __init__(self, previous: NodeMetrics | None = None) -> None:
        self._previous: dict[bytes, tuple[_Template, ...]] = previous._templates if previous else {}
        self._templates: dict[bytes, tuple[_Template, ...]] = {}
        self._lines: dict[str, list[bytes]] = {name: [] for name in _ROWS}

    def add(self, series: bytes, values: tuple[int, ...]) -> None:
        """Add the samples of a ``PoolList``. Malformed ones and unknown metrics are skipped, or Prometheus would drop all."""
        templates = self._templates[series] = self._previous.pop(series, ()) or tuple(_build_templates(series))
        for name, template, start, end in templates:
            if end <= len(values):
                self._lines[name].append(template % values[start:end])

    def list_chunks(self) -> Iterator[bytes]:
        """Yield the text in Prometheus's format."""
        for name, lines in self._lines.items():
            row = _ROWS[name]
            yield f"# HELP {_format_name(row)} {row.help}\n# TYPE {_format_name(row)} {row.kind.value}\n".encode()
            for start in range(0, len(lines), _SOURCES_PER_CHUNK):
                yield b"".join(lines[start : start + _SOURCES_PER_CHUNK])


def _build_templates(series: bytes) -> Iterator[_Template]:
    try:
        decoded = _decode_series(series)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return
    start = 0
    for name, group in groupby(decoded, itemgetter(0)):
        labels = [each for _, each in group]
        row = _ROWS.get(name)
        if row is not None and all(len(each) == len(row.labels) for each in labels):
            yield name, _format_lines(row, labels), start, start + len(labels)
        start += len(labels)


def _format_lines(row: Metric, labels: Sequence[Sequence[str]]) -> bytes:
    fields = ",".join(f'{name}="{{{row.labels.index(name)}}}"' for name in sorted(row.labels))
    line = _format_name(row) + "{{" + fields + "}} %d.0\n"
    return "".join([line.format(*map(_escape, values)) for values in labels]).encode()


def _format_name(row: Metric) -> str:
    return f"kvferry_{row.name}_total" if row.kind is Kind.COUNTER else f"kvferry_{row.name}"


def _escape(value: str) -> str:
    return value.replace("\\", "\\\\").replace("\n", "\\n").replace('"', '\\"').replace("%", "%%")
