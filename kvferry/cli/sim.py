"""``kvferry sim``: selects a command of the simulator, parses its options and runs it."""

from __future__ import annotations

import importlib
from collections.abc import Sequence
from typing import NamedTuple

from kvferry.bench.router.live.config import LiveConfig
from kvferry.common.options import parse
from kvferry.common.redact import redact
from kvferry.common.values import parse_choice
from kvferry.config import Common
from kvferry.errors import ConfigError
from kvferry.sim.config import CompareConfig, PlanConfig


class _Action(NamedTuple):
    config: type[Common]
    module: str
    examples: tuple[str, ...]
    main_flags: tuple[str, ...]


ACTIONS = {
    "plan": _Action(
        PlanConfig,
        "kvferry.sim.commands.plan",
        (
            "--gpus 32",
            "--rate 20 --ttft-objective 1s --plot plan.svg",
            "--trace trace.jsonl --model qwen3-32b --gpus-per-instance 2",
        ),
        (
            "--gpus",
            "--trace",
            "--rate",
            "--model",
            "--gpu",
            "--gpus-per-instance",
            "--ttft-objective",
            "--tpot-objective",
            "--plot",
        ),
    ),
    "compare": _Action(
        CompareConfig,
        "kvferry.sim.commands.compare",
        ("--trace trace.jsonl", "--scenarios racks --policies prefix,joint"),
        ("--trace", "--policies", "--scenarios", "--plot", "--json"),
    ),
    "live": _Action(
        LiveConfig,
        "kvferry.bench.router.live.command",
        ("--vllm-router vllm-router --sglang-router sglang-router",),
        ("--trace", "--requests", "--vllm-router", "--sglang-router"),
    ),
}


def run(arguments: Sequence[str]) -> int:
    """Run the command that the first argument names (by default, plan) and return its exit status."""
    name = "plan"
    if arguments and not arguments[0].startswith("-"):
        try:
            name = parse_choice(arguments[0], ACTIONS)
            arguments = arguments[1:]
        except ValueError as error:
            raise ConfigError(f"unknown sim command {redact(arguments[0])!r}", why=str(error)) from None
    action = ACTIONS[name]
    prog = f"kvferry sim {name}"
    examples = "\n".join(["examples:", *(f"  {prog} {example}" for example in action.examples)])
    config = parse(action.config, arguments, prog=prog, examples=examples, main_flags=action.main_flags)
    config.set_up_tool("sim")
    status: int = importlib.import_module(action.module).run(config)
    return status
