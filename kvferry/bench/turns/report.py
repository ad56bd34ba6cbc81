"""Prints the results as tables, and writes them as JSON."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field

import msgspec
from rich import box
from rich.table import Table

from kvferry.bench.turns.config import BenchTurnsConfig, Setup
from kvferry.bench.turns.counters import Counters
from kvferry.bench.turns.results import CaseResult, Row, compute_idle_load
from kvferry.bench.vllm.pairs import estimate_median, format_estimate
from kvferry.bench.vllm.setups import read_thread_settings
from kvferry.common.terminal import create_console
from kvferry.config import Engine

_FILE_WIDTH = 170
_PEERS = {Engine.VLLM: "tuned NIXL behind vllm-router", Engine.SGLANG: "Mooncake behind sglang-router"}
_PARTS = {"router": "router", "sidecar": "sidecars", "api": "API servers", "core": "engine cores"}


@dataclass(slots=True)
class Report:
    """The results so far.

    Attributes:
        long_outputs: The turns that measure the time per output token (TPOT).
        shared_core_ratios: kvferry's TPOT divided by the peer's, for each turn in which their decode engines shared a CPU core.
    """

    config: BenchTurnsConfig
    cases: list[CaseResult] = field(default_factory=list)
    long_outputs: CaseResult | None = None
    shared_core_ratios: list[float] = field(default_factory=list)

    def encode(self) -> bytes:
        settings = {name: getattr(self.config, name) for name in ("engine", "model", "fastokens", "new_tokens", "store_bytes")}
        results = {
            "threads": read_thread_settings(),
            "cases": self.cases,
            "long_outputs": self.long_outputs,
            "shared_core_ratios": self.shared_core_ratios,
        }
        return msgspec.json.encode(settings | results)

    def show(self) -> None:
        console = create_console(piped_width=_FILE_WIDTH)
        for table in (self._tabulate_tokens(), self._tabulate_stages(), self._tabulate_cpu()):
            if table.row_count:
                console.print(table)
        for line in (*self._describe_tpot(), *self._describe_checks()):
            print(line)
        if Setup.PEER in self.config.against:
            print(f"The peer is {_PEERS[self.config.engine]}.")
        print(f"Each turn adds {self.config.new_tokens} tokens. fastokens is {'on' if self.config.fastokens else 'off'}.")

    def _list_rows(self) -> Iterator[tuple[str, Row]]:
        for result in self.cases:
            for row in result.rows:
                yield str(result.case), row

    def _tabulate_tokens(self) -> Table:
        headings = "setup", "turns", "first token", "second token", "first / single", "first - single"
        table = _create_table("Median time in ms (95% confidence interval)", *headings)
        for case, row in self._list_rows():
            times = map(_format_ms, (row.first_token, row.second_token))
            comparisons = format_estimate(row.ttft_ratio, 1, 2), format_estimate(row.added_ttft, 1e3, 0)
            table.add_row(case, row.setup.value, str(row.num_turns), *times, *comparisons)
        return table

    def _tabulate_stages(self) -> Table:
        stages_by_case = {case: row.stage_seconds for case, row in self._list_rows() if row.stage_seconds}
        names = max(map(list, stages_by_case.values()), key=len, default=[])
        table = _create_table("Mean time to the first token in ms, by the stages of kvferry's router", *names)
        for case, stages in stages_by_case.items():
            table.add_row(case, *(_format_ms(stages.get(name)) for name in names))
        return table

    def _tabulate_cpu(self) -> Table:
        table = _create_table("Mean CPU time per turn in ms", "setup", *_PARTS.values())
        for case, row in self._list_rows():
            if row.num_turns:
                table.add_row(case, row.setup.value, *_format_cpu(row.cpu_seconds))
        if len(setups := self.cases[0].turns) > 1:  # A setup pauses only while others take their turns.
            for setup in setups:
                table.add_row("each second between turns", setup.value, *_format_cpu(compute_idle_load(self.cases, setup)))
        return table

    def _describe_tpot(self) -> Iterator[str]:
        if (result := self.long_outputs) is None:
            return
        for row in result.rows:
            if row.tpot is not None:
                yield f"Time per output token, {row.setup.value}: {row.tpot * 1e3:.3f} ms over {row.num_turns} turns"
        if result.tpot_ratio:
            yield f"Time per output token, kvferry / peer: {format_estimate(result.tpot_ratio, 1, 3)}"
            yield f"Time per output token, kvferry - peer: {format_estimate(result.added_tpot, 1e3, 3)} ms"
        if ratios := self.shared_core_ratios:
            ratio = format_estimate(estimate_median(ratios), 1, 3)
            yield f"Time per output token on a shared core, kvferry / peer: {ratio} over {len(ratios)} turns"

    def _describe_checks(self) -> Iterator[str]:
        rows = list(self._list_rows())
        if self.long_outputs:
            rows += [("long outputs", row) for row in self.long_outputs.rows]
        for case, row in rows:
            for flaw, count in row.flaws.items():
                yield f"{case}, {row.setup.value}: left out {count} of the turns: {flaw}"
            if row.num_different:
                yield f"{case}, {row.setup.value}: THE OUTPUT DIFFERS from the first setup's in {row.num_different} of the turns"
        num_setups = len({row.setup for _, row in rows if row.num_turns})
        if num_setups > 1 and not any(row.num_different for _, row in rows):
            yield "The setups gave the same output in every turn that was compared."


def _create_table(title: str, *headings: str) -> Table:
    return Table("tokens, API, decode cache", *headings, title=title, box=box.SIMPLE_HEAD)


def _format_cpu(cpu_seconds: Counters) -> Iterator[str]:
    """Yield each part's sum over the instances."""
    for part in _PARTS:
        found = [seconds for name, seconds in cpu_seconds.items() if name.endswith(part)]
        yield _format_ms(sum(found)) if found else ""


def _format_ms(seconds: float | None) -> str:
    return "" if seconds is None else f"{seconds * 1e3:.1f}"
