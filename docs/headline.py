"""Write the README's headline figures from the pages that own them, so that a new measurement cannot leave the README behind.

Usage: python docs/headline.py [--check]
"""

from __future__ import annotations

import argparse
import re
import sys
from collections.abc import Sequence
from pathlib import Path

_START = "<!-- `make docs` writes this section from docs/headline.py and the pages that it cites. -->\n"
_END = "<!-- End of the generated section. -->\n"

_BENCHMARKS = "docs/reference/benchmarks.md"
_COMPONENTS = "docs/contributing/benchmarks.md"
_SCHEDULING = "docs/operate/scheduling.md"


class Table:
    """The first table in a section of a Markdown page that has a column named ``column``."""

    def __init__(self, page: Path, heading: str, column: str) -> None:
        self._where = f"{page.name}, under {heading!r}"
        section = re.split(rf"(?m)^#+ {re.escape(heading)}$", page.read_text(encoding="utf-8"))[1:]
        for text in re.findall(r"(?m)(?:^\|.*\n)+", "".join(section)):
            self._columns, _, *self._rows = map(_split_row, text.splitlines())
            if column in self._columns:
                return
        raise LookupError(f"{self._where}, has no table with the column {column!r}")

    def read(self, column: str, *labels: str) -> str:
        """Return a cell of the row that starts with ``labels``, without the range in parentheses that may follow the figure."""
        rows = [row for row in self._rows if tuple(row[: len(labels)]) == labels]
        if len(rows) != 1 or column not in self._columns:
            raise LookupError(f"{self._where}, has no single cell for {column!r} and {labels}")
        return rows[0][self._columns.index(column)].partition(" (")[0]


def _split_row(line: str) -> list[str]:
    return [cell.strip() for cell in line.strip("|").split("|")]


def _format_table(heading: str, *rows: Sequence[str]) -> str:
    lines = [f"| {' | '.join(row)} |" for row in rows]
    return "\n".join([f"| {heading} | kvferry | Strongest rival |", "|---|---|---|", *lines])


def _describe_transfers(root: Path) -> str:
    raw = Table(root / _COMPONENTS, "Transfer", "64 KiB pages, GB/s")
    handoff = Table(root / _BENCHMARKS, "Hand-off", "kvferry, staged")

    def compare_raw(label: str, path: str, size: str) -> tuple[str, str, str]:
        column = f"{size} pages, GB/s"
        ours = raw.read(column, path, "kvferry")
        theirs = raw.read(column, path, "nixl-tuned")
        return f"Writes of {size} pages over {label}", f"{ours} GB/s", f"{theirs} GB/s, tuned NIXL"

    def compare_handoff(label: str, path: str, mib: str) -> tuple[str, str, str]:
        ours = handoff.read("kvferry, staged", path, mib)
        theirs = min(handoff.read("nixl-tuned", path, mib), handoff.read("nixl-paced", path, mib), key=float)
        return (
            f"A staged [hand-off]({_BENCHMARKS}#hand-off) of {mib} MiB over {label}",
            f"{ours} ms",
            f"{theirs} ms, NIXL at its best",
        )

    return _format_table(
        f"[Transfer]({_COMPONENTS}#transfer)",
        compare_raw("shared memory", "shm", "64 KiB"),
        compare_raw("TCP", "tcp", "64 KiB"),
        compare_raw("TCP", "tcp", "1 MiB"),
        compare_handoff("TCP", "tcp", "64"),
        compare_handoff("shared memory", "shm", "1.25"),
    )


def _describe_store(root: Path) -> str:
    client = Table(root / _COMPONENTS, "Python client", "`mooncake-local`")
    peers = Table(root / _COMPONENTS, "Python client", "Get from a peer's store")
    sessions = Table(root / _BENCHMARKS, "Agent sessions", "Mean TTFT, ms")

    def read_rates(column: str) -> str:
        return f"{client.read(column, 'Put, 1 MiB')} / {client.read(column, 'Get, 1 MiB')} GB/s"

    peer_rate = peers.read("Get from a peer's store", "1 MiB")
    mooncake_rate = peers.read("Mooncake's get", "1 MiB")
    ttft = sessions.read("Mean TTFT, ms", "kvferry")
    offloading_ttft = sessions.read("Mean TTFT, ms", "vLLM's offloading connector")
    plain_ttft = sessions.read("Mean TTFT, ms", "None")
    return _format_table(
        f"[Store]({_COMPONENTS}#python-client)",
        ("Values of 1 MiB: put / get", read_rates("kvferry"), f"{read_rates('`mooncake-local`')}, in-process Mooncake"),
        ("Through Mooncake's API: get from a peer", f"{peer_rate} GB/s", f"{mooncake_rate} GB/s, Mooncake"),
        (
            f"Mean time to first token of [agents]({_BENCHMARKS}#agent-sessions) on vLLM, {plain_ttft} ms without a store",
            f"{ttft} ms",
            f"{offloading_ttft} ms, vLLM's offloading",
        ),
    )


def _describe_router(root: Path) -> str:
    router = Table(root / _BENCHMARKS, "Router", "kvferry")
    pool = Table(root / _SCHEDULING, "Results", "One pool, no settings")
    fleets = Table(root / _COMPONENTS, "Against a balancer", "Median")

    def compare_router(label: str, row: str, unit: str) -> tuple[str, str, str]:
        ours = router.read("kvferry", row)
        by_prompt = router.read("vllm-router `cache_aware`", row)
        by_session = router.read("vllm-router `sticky_least_loaded`", row)
        return label, f"{ours}{unit}", f"{by_prompt}{unit}, vllm-router; {by_session}{unit} if clients name their sessions"

    def read_rate(column: str) -> str:
        rate, tpot = pool.read(column, "Mooncake conversation").split(" / ")
        return f"{rate} at {tpot} ms"

    lowest, median, highest = (fleets.read(column, "Throughput") for column in ("Lowest", "Median", "Highest"))
    return _format_table(
        f"[Router]({_BENCHMARKS}#router)",
        compare_router("Prefix hit ratio of chats", "Prefix hit ratio", ""),
        compare_router("CPU per turn of a 128,000-token chat", "CPU per turn of a 128,000-token chat, ms", " ms"),
        (
            f"*Simulated:* [requests/s on a trace]({_SCHEDULING}#results), at a p99 time per output token",
            read_rate("One pool, no settings"),
            f"{read_rate('Best fixed split')}, the best fixed split; {read_rate('No disaggregation, tuned')} without hand-offs",
        ),
        (
            f"*Simulated:* median throughput of [random fleets]({_COMPONENTS}#against-a-balancer)",
            f"{median} ({lowest} to {highest})",
            "1, a least-requests balancer",
        ),
    )


def main(argv: Sequence[str] | None = None, root: Path = Path(__file__).parents[1]) -> int:
    """Rewrite the README's generated section. With ``--check``, change nothing and return 1 if it is out of date."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="fail if the README is out of date, and write nothing")
    check = parser.parse_args(argv).check
    readme = root / "README.md"
    text = readme.read_text(encoding="utf-8")
    before, rest = text.split(_START)
    _, after = rest.split(_END)
    tables = "\n\n".join(describe(root) for describe in (_describe_transfers, _describe_store, _describe_router))
    current = f"{before}{_START}\n{tables}\n\n{_END}{after}"
    if not check:
        readme.write_text(current, encoding="utf-8")
    elif current != text:
        sys.stderr.write("README.md repeats a figure that has changed. Run: python docs/headline.py\n")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
