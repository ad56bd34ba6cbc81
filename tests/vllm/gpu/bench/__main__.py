"""Compares kvferry on one GPU with an engine alone, vLLM's offloading connectors, NIXL and the link's limit."""

import argparse
import asyncio
import json
import statistics
import tempfile
import time
from pathlib import Path

from tests.vllm.gpu.bench import copies, handoffs, store
from tests.vllm.gpu.bench.client import open_client
from tests.vllm.gpu.bench.shapes import SHAPES
from tests.vllm.gpu.servers import HAS_GPU

_ENGINE_PARTS = {"store": store.measure, "handoffs": handoffs.measure}
_PARTS = ("copies", *_ENGINE_PARTS)


class Samples:
    """Measurements by table, row and column."""

    def __init__(self):
        self.tables = {}

    def add(self, table, row, column, value):
        self.tables.setdefault(table, {}).setdefault(row, {}).setdefault(column, []).append(float(value))

    def format(self):
        """Return Markdown tables of the medians."""
        lines = []
        for title, rows in self.tables.items():
            columns = list(dict.fromkeys(column for row in rows.values() for column in row))
            lines += ["", _format_row(title, *columns), "|---" * (1 + len(columns)) + "|"]
            for name, row in rows.items():
                cells = (f"{statistics.median(row[column]):.4g}" if column in row else "" for column in columns)
                lines.append(_format_row(name, *cells))
        return "\n".join(lines)


def _format_row(*cells):
    return f"| {' | '.join(cells)} |"


async def _measure_engines(part, shape, folder, samples, num_rounds):
    shape.write(folder)
    async with open_client(shape) as client:
        await _ENGINE_PARTS[part](folder, shape, client, samples, num_rounds)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--parts", nargs="+", choices=_PARTS, default=_PARTS if HAS_GPU else _ENGINE_PARTS)
    parser.add_argument("--shapes", nargs="+", choices=SHAPES, default=SHAPES)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--output", type=Path, help="the directory for the logs and for all samples as JSON")
    options = parser.parse_args()
    output = options.output or Path(tempfile.mkdtemp(prefix="bench-gpu-"))
    output.mkdir(parents=True, exist_ok=True)
    runs = [(part, shape) for part in options.parts for shape in (options.shapes if part in _ENGINE_PARTS else [""])]
    for part, shape in runs:
        name = f"{part} {shape}".strip()
        path = output / name.replace(" ", "-").replace("/", "-")
        samples = Samples()
        began = time.monotonic()
        try:
            if shape:
                asyncio.run(_measure_engines(part, SHAPES[shape], path, samples, options.rounds))
            else:
                copies.measure(samples, options.rounds)
        finally:
            print(f"## {name} ({time.monotonic() - began:.0f} s)\n{samples.format()}\n", flush=True)
            path.with_suffix(".json").write_text(json.dumps(samples.tables))
    print(f"The logs and samples are in {output}.")


main()
