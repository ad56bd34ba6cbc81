"""Options of ``kvferry blocks`` and its subcommands. Each class docstring is the description in ``--help``."""

from __future__ import annotations

import dataclasses
import re
from dataclasses import dataclass

from kvferry.common.options import option
from kvferry.common.values import list_of, parse_exact_name, parse_name, parse_target
from kvferry.config.admin import AdminClientOptions, router_option

_NODES = "node selection"
_OWNERS = "block owners"
_SCOPE = "what to erase"
_TEXT = "prompt text"


def _parse_daemon(text: str) -> str:
    """Parse a control address, which may end with the name of one of a sidecar's pools, as in ``HOST:PORT#store0``."""
    routed = re.fullmatch(r"(.*)(#(?:rank|store)\d+)", text.strip())
    return parse_target(routed[1]) + routed[2] if routed else parse_target(text)


def _parse_prompt(text: str) -> str:
    """Normalize a block key to lowercase hex. Prompt text is returned unchanged, because whitespace affects its tokens."""
    key = re.fullmatch(r"(?:0x)?([0-9a-f]{8,32})", text.strip().lower())
    return key[1] if key else text


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class NodesConfig(AdminClientOptions):
    """Node selection and output format, shared by all subcommands."""

    router: str = router_option("Router that lists the nodes and tokenizes text.", group=_NODES)
    daemon: tuple[str, ...] = option(
        (),
        "Control addresses of the sidecars to query, instead of those that the router lists. Append #store0 for one block pool.",
        list_of(_parse_daemon),
        group=_NODES,
        metavar="HOST:PORT",
    )
    node: str = option("", "Select an instance, or one block pool.", parse_name, variable="BLOCKS_NODE", group=_NODES)
    json: bool = option(False, "Print the result as JSON.")


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class StatesConfig(NodesConfig):
    """Count each node's KV blocks by state, or show their owners. The actions below manage cached prefixes."""

    held: bool = option(False, "Show the request, stage, age and deadline of held blocks.", group=_OWNERS)
    request: str = option(
        "", "Show requests whose ID contains this text. Implies --held.", parse_name, group=_OWNERS, metavar="ID"
    )
    block: int | None = option(None, "Show the owners of this block ID. Implies --held.", group=_OWNERS, metavar="ID")


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class NamespacesConfig(NodesConfig):
    """Show each tenant's block usage, cache hits and miss reasons."""


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class ExplainConfig(NodesConfig):
    """Show where a recent request was placed and why, which of its blocks were cache hits, and why others missed.

    The placement and the router's causes of misses need an admin key.
    """

    request: str = option(dataclasses.MISSING, "Request ID from the response or the router's log.", parse_name, operand="REQUEST")


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class ListConfig(NodesConfig):
    """List cached prefixes, most recently used first. A prefix of a longer entry is not listed separately."""

    most: int = option(20, "Maximum number of prefixes per node.", aliases=("--limit",))


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class PromptConfig(NodesConfig):
    """Identifies a cached prefix by its text or its block key."""

    prompt: str = option(
        dataclasses.MISSING,
        "Prompt text, or at least 8 leading hex digits of a key from `kvferry blocks list`.",
        _parse_prompt,
        operand="PROMPT",
    )
    model: str = option("", "Model to look up. Required if several are served.", parse_name, variable="BLOCKS_MODEL", group=_TEXT)
    chat: bool = option(False, "Treat the text as the first user message and apply the chat template.", group=_TEXT)
    namespace: str = option("", "Tenant for which to look up the text.", parse_exact_name, group=_TEXT, aliases=("--tenant",))


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class FindConfig(PromptConfig):
    """Show how much of a prompt each node has cached."""


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class PinConfig(PromptConfig):
    """Protect the cached prefix of a prompt from eviction."""

    hard: bool = option(False, "Never evict the prefix. By default it is evicted only when no unpinned block is left.")


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class UnpinConfig(PromptConfig):
    """Remove the pin from a cached prefix, so that the normal eviction policy applies."""


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class MigrateConfig(PromptConfig):
    """Copy a cached prefix to another node at background priority. The source is --node, or the node with the longest match."""

    to: str = option(dataclasses.MISSING, "Name of the destination node.", parse_name, group=_NODES)
    move: bool = option(False, "Evict the prefix from the source after copying it.")


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class EvictConfig(PromptConfig):
    """Evict a cached prefix and all prefixes that extend it. Blocks in use or shared are kept. A hard pin prevents it."""


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class EraseConfig(NodesConfig):
    """Erase stored KV from the memory and disks of all sidecars and from the object store, including pinned prefixes."""

    tenant: str = option(
        "",
        "Erase this tenant, with all its salts.",
        parse_exact_name,
        variable="ERASE_TENANT",
        group=_SCOPE,
        aliases=("--tenant", "--namespace"),
    )
    no_tenant: bool = option(
        False, "Erase the default tenant and all blocks whose tenant is unknown.", variable="ERASE_NO_TENANT", group=_SCOPE
    )
    model: str = option(
        "", "Erase the KV of the weights now served under this name.", parse_name, variable="ERASE_MODEL", group=_SCOPE
    )
    weights: tuple[str, ...] = option(
        (),
        "Erase the KV of the weights with these digests, which need not be served.",
        list_of(parse_name),
        variable="ERASE_WEIGHTS",
        group=_SCOPE,
        metavar="DIGEST",
    )
    everything: bool = option(False, "Erase all stored KV and values.", variable="ERASE_EVERYTHING", group=_SCOPE)
    yes: bool = option(False, "Do not ask for confirmation.", variable="ERASE_YES")
