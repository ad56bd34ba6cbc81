"""The routes of SGLang that the router does not serve."""

from __future__ import annotations

from kvferry.router.backends.proxy.refused_routes import ASK_EACH_INSTANCE, Refusal

REFUSALS = (
    Refusal(
        paths=("/flush_cache",),
        why="it changes the state of one instance",
        hint=ASK_EACH_INSTANCE,
    ),
)
