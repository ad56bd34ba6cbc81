"""Clips the page spans that a worker reports to the range of a grant. Pure."""

from __future__ import annotations

from kvferry.handoff import Grant, PagesReady

__all__ = ["clip_span"]


def clip_span(span: PagesReady, grant: Grant) -> PagesReady | None:
    """Return ``span`` clipped to the grant's tokens [cached_tokens, tokens), or None if they do not overlap."""
    first = max(span.first_token, grant.cached_tokens)
    end = min(span.first_token + span.tokens, grant.tokens)
    if end <= first or not span.layers:
        return None
    return PagesReady(span.first_layer, span.layers, first, end - first)
