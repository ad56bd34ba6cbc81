"""The IDs under which an engine runs a request's prompts, and whether some IDs cover all of them. Pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

from kvferry.router.payloads.raw import Raw

_DIGITS = "0123456789"


class Names(NamedTuple):
    """The IDs of a request, as far as they are known before the engine responds.

    Attributes:
        ids: The ID of each prompt, unless the engine numbers them.
        stem: What precedes the index in the ID of each prompt, if the engine numbers them.
        num_prompts: How many it numbers, or None if the router has not counted them.
        are_passed_on: False if the engine does not get these IDs, so that only the router can act on them.
    """

    ids: tuple[str, ...] = ()
    stem: str = ""
    num_prompts: int | None = None
    are_passed_on: bool = True

    def includes(self, id_: str) -> bool:
        if id_ in self.ids:
            return True
        index = id_.removeprefix(self.stem)
        if not self.stem or find_stem(id_) != self.stem or not 0 < len(index) < 10 or str(int(index)) != index:
            return False
        return self.num_prompts is None or int(index) < self.num_prompts

    def are_covered(self, named: Collection[str]) -> bool:
        """Return whether ``named``, a set of IDs that the request includes, has all of them."""
        if self.ids:
            return all(each in named for each in self.ids)
        return self.num_prompts is not None and len(named) >= self.num_prompts


def find_stem(id_: str) -> str:
    return id_.rstrip(_DIGITS)


def count_prompts(body: Mapping[str, Any], *fields: str) -> int | None:
    """Return the number of prompts in the first of ``fields`` that is set, or None if that is unknown without parsing it."""
    prompt = next(filter(None, map(body.get, fields)), None)
    shape = prompt.outline if isinstance(prompt, Raw) else prompt
    if shape is None:
        return None
    if not isinstance(shape, list) or not shape or isinstance(shape[0], int):
        return 1
    return None if isinstance(prompt, Raw) and len(shape) > 1 else len(shape)
