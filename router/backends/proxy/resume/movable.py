"""A running request as the code that moves it sees it."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from kvferry.common.protocol.trails import MOVE_HEADROOM
from kvferry.router.backends.proxy.media_references import names_media
from kvferry.router.backends.proxy.prefixes.media import MEDIA_LINK
from kvferry.router.backends.proxy.resume.trail import Trail
from kvferry.router.payloads.bodies import is_set, write
from kvferry.router.payloads.raw import Raw
from kvferry.router.request.run import Run


def has_media_url(body: Mapping[str, Any]) -> bool:
    """Return whether an engine must download a part of the prompt, or find it in its own cache.

    By now, the URL may have expired or have other content, and another instance may never have seen the medium.
    """
    parts = (body.get("messages"), body.get("input"))
    try:
        has_link = any(MEDIA_LINK.search(each.text if type(each) is Raw else write(each)) for each in parts)
        return has_link or names_media(body)
    except ValueError:  # The request has just ended and released its buffer.
        return False


class Movable(msgspec.Struct, eq=False):
    """An attempt with one prompt, which runs on the decode instance ``name``.

    Attributes:
        path: With ``headers``, how to ask that instance for a snapshot or an offer.
        tried: How often its request has failed to move to each instance since it last moved.
        is_asking: Whether a move is being prepared or has started.
        must_stay: Whether a move could lose the request. It is None until one is due, because finding out takes time.
        follows_duties: Whether it may also move while its instance stays.
        find_without_rank: Returns the instances that now lack the data-parallel rank which its client has named.
    """

    name: str
    run: Run[Any]
    trail: Trail
    model: str
    tried: dict[str, int]
    body: Mapping[str, Any]
    path: str
    headers: Mapping[str, str]
    num_samples: int = 1
    is_asking: bool = False
    must_stay: bool | None = None
    follows_duties: bool = False
    find_without_rank: Callable[[], frozenset[str]] = frozenset

    @property
    def is_stream(self) -> bool:
        """Whether the request streams. Its trail is then up to date, so a move needs no snapshot."""
        return is_set(self.body, "stream")

    def count_tokens(self) -> int:
        """Return the tokens of its prompt and its output, as far as its trail has them."""
        last = self.trail.read_last()
        return last.num_prompt_tokens + last.num_output_tokens

    def count_room(self) -> float:
        """Return the tokens for which its new instance needs room."""
        return (1 + MOVE_HEADROOM) * self.count_tokens()
