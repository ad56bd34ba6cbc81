"""Shows what a fleet's caches have saved, and how large its stores should be."""

from __future__ import annotations

from rich.console import Console

from kvferry.cli.blocks.tables import ago, new_table, size
from kvferry.common.terminal import styled
from kvferry.proto import admin_pb2 as pb

_MIN_GAIN = 0.01  # The predictions come from a sample of the keys, so smaller differences in the hit ratio are noise.


def print_caches(console: Console, savings: pb.GetSavingsResponse) -> None:
    num_tokens = savings.num_prompt_tokens
    if not num_tokens:
        return
    hits = [each for each in savings.saved if each.num_tokens]
    hit_ratio = sum(each.num_tokens for each in hits) / num_tokens
    console.print()
    console.print(styled("Caches", "bold"), f"have held {hit_ratio:.0%} of {num_tokens:,} prompt tokens")
    if hits:
        recent = savings.recent
        columns = ["tokens", "hit ratio", "prefill saved"]
        if recent.num_prompt_tokens:
            columns.append(f"hit ratio, last {ago(recent.seconds)}")
        table = new_table("tier", *columns, right=columns)
        for each in hits:
            cells = [f"{each.num_tokens:,}", f"{each.num_tokens / num_tokens:.0%}", _format_saved(each)]
            if recent.num_prompt_tokens:
                cells.append(f"{recent.saved_tokens[each.name] / recent.num_prompt_tokens:.0%}")
            table.add_row(each.name, *cells)
        console.print(table)
    for line in filter(None, (_advise_size(savings), *savings.notes)):
        console.print(styled(line))


def _format_saved(share: pb.TokenShare) -> str:
    return ago(share.seconds) if share.HasField("seconds") else "not timed yet"


def _advise_size(savings: pb.GetSavingsResponse) -> str:
    """Name the smallest size of the stores that does as well as any larger one, or return "" if they have had no lookups."""
    ratios = {each.size_factor: each.hit_ratio for each in savings.predictions}
    if not ratios:
        return ""
    best = max(ratios.values())
    factor = min(factor for factor, ratio in ratios.items() if best - ratio < _MIN_GAIN)
    advised = size(round(factor * savings.store_bytes))
    present = f"The stores' {size(savings.store_bytes)} of memory have held {ratios[1]:.0%} of the recent lookups."
    if factor > 1:
        return f"{present} {advised} would have held {ratios[factor]:.0%}."
    if factor < 1:
        return f"{present} {advised} would have done as well."
    return f"{present} Half as much would have held {ratios[0.5]:.0%}, and more would add nothing."
