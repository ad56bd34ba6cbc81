"""``kvferry blocks``: inspects block pools, manages cached prefixes and explains cache misses.

Read ``options.py`` first for the subcommands, and then ``listing.py``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from kvferry import security
from kvferry.cli import drain
from kvferry.cli.blocks import erase, explain, listing, migrate, namespaces, retention, states
from kvferry.cli.blocks.options import (
    EraseConfig,
    EvictConfig,
    ExplainConfig,
    FindConfig,
    ListConfig,
    MigrateConfig,
    NamespacesConfig,
    PinConfig,
    StatesConfig,
    UnpinConfig,
)
from kvferry.common.options import grouped_options, parse
from kvferry.config import DrainConfig


@dataclass(frozen=True, slots=True)
class _Action:
    """A subcommand. Each example holds the arguments that follow ``kvferry blocks``."""

    config: type[Any]
    run: Callable[[Any], int]
    summary: str
    examples: tuple[str, ...]


_ACTIONS = {
    "list": _Action(ListConfig, listing.show, "List cached prefixes.", ("list", "list --node decode-0 --limit 100")),
    "find": _Action(
        FindConfig,
        listing.find,
        "Show how much of a prompt each node has cached.",
        ('find "What is a KV cache?" --chat', 'find "What is a KV cache?" --chat --tenant acme', "find 3f9c02b1d4e8"),
    ),
    "explain": _Action(
        ExplainConfig,
        explain.run,
        "Explain the placement, cache hits and misses of a recent request.",
        ("explain cmpl-5d0c7e", "explain chatcmpl-81b2f4 --json"),
    ),
    "pin": _Action(
        PinConfig,
        retention.pin,
        "Protect a cached prefix from eviction.",
        ('pin "What is a KV cache?" --chat', "pin 3f9c02b1d4e8 --hard"),
    ),
    "unpin": _Action(UnpinConfig, retention.unpin, "Remove the pin from a cached prefix.", ("unpin 3f9c02b1d4e8",)),
    "evict": _Action(
        EvictConfig, retention.evict, "Evict a cached prefix.", ("evict 3f9c02b1d4e8", "evict 3f9c02b1d4e8 --node decode-0")
    ),
    "erase": _Action(
        EraseConfig,
        erase.run,
        "Erase a tenant's, a model's or all KV from every sidecar and tier.",
        ("erase --tenant acme", "erase --model Qwen/Qwen3-8B", "erase --everything --yes"),
    ),
    "migrate": _Action(
        MigrateConfig,
        migrate.run,
        "Copy or move a cached prefix to another node.",
        ('migrate "What is a KV cache?" --chat --to prefill-1', "migrate 3f9c02b1d4e8 --to prefill-1 --move"),
    ),
    "drain": _Action(DrainConfig, drain.run, "Take nodes out of service (same as `kvferry drain`).", ("drain decode-0",)),
    "namespaces": _Action(
        NamespacesConfig,
        namespaces.run,
        "Show usage, hits and misses per tenant.",
        ("namespaces", "namespaces --node decode-0"),
    ),
}
_STATE_EXAMPLES = (
    "--node decode-0",
    "--held --request cmpl-1f3a",
    "--held --daemon decode-0:7100 --block 42 --json",
)


def run(arguments: Sequence[str]) -> int:
    """Run the subcommand named in ``arguments``, or show block states if there is none. Return the exit status."""
    arguments = _move_action_first(arguments)
    action = _ACTIONS.get(arguments[0]) if arguments else None
    if action is None:
        actions = "\n".join(f"  {name:<11} {each.summary}" for name, each in _ACTIONS.items())
        epilog = f"actions (see `kvferry blocks ACTION --help`):\n{actions}\n\n{_format_examples(_STATE_EXAMPLES)}"
        states_config = parse(StatesConfig, arguments, prog="kvferry blocks", examples=epilog)
        states_config.set_up_tool("blocks")
        security.configure(states_config.mtls_dir)
        return states.run(states_config)
    config = parse(
        action.config, arguments[1:], prog=f"kvferry blocks {arguments[0]}", examples=_format_examples(action.examples)
    )
    config.set_up_tool("blocks")
    security.configure(config.mtls_dir)
    return action.run(config)


def list_actions() -> list[str]:
    return list(_ACTIONS)


def _move_action_first(arguments: Sequence[str]) -> Sequence[str]:
    """Accept options before the action, as in ``--router URL list``. An option's value is never taken for the action."""
    groups = grouped_options(StatesConfig).values()
    switches = {flag for group in groups for option in group if option.is_switch for flag in option.flags}
    is_value = False
    for index, word in enumerate(arguments):
        if word in _ACTIONS and not is_value:
            return [word, *arguments[:index], *arguments[index + 1 :]]
        is_value = word.startswith("--") and "=" not in word and word not in switches
    return arguments


def _format_examples(examples: Sequence[str]) -> str:
    return "\n  kvferry blocks ".join(["examples:", *examples])
