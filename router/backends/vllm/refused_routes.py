"""The routes of vLLM that the router does not serve."""

from __future__ import annotations

from kvferry.router.backends.proxy.refused_routes import ASK_EACH_INSTANCE, Refusal

REFUSALS = (
    Refusal(
        paths=("/reset_prefix_cache", "/sleep", "/collective_rpc"),
        why="it changes the state of one instance",
        hint=ASK_EACH_INSTANCE,
    ),
)
