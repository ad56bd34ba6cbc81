"""Pagination. A token is an offset, so a listing that changes between calls may repeat or skip entries. Pure."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Protocol, TypeVar

from kvferry.errors import InvalidRequestError

T = TypeVar("T")

MAX_PAGE_SIZE = 1000
_DEFAULT_PAGE_SIZE = 100


class PagedRequest(Protocol):
    page_size: int
    page_token: str


class PagedResponse(Protocol):
    next_page_token: str
    total_size: int


def parse_page(request: PagedRequest) -> range:
    """Return the requested positions. Raises InvalidRequestError for a malformed token."""
    if not re.fullmatch("[0-9]{0,9}", request.page_token):
        raise InvalidRequestError("page_token: is not valid", hint="Pass a response's next_page_token.", field="page_token")
    start = int(request.page_token or 0)
    return range(start, start + min(request.page_size or _DEFAULT_PAGE_SIZE, MAX_PAGE_SIZE))


def take_page(items: Sequence[T], request: PagedRequest, response: PagedResponse) -> Sequence[T]:
    """Return the requested items, and set the response's token and total."""
    page = parse_page(request)
    response.total_size = len(items)
    response.next_page_token = str(page.stop) if page.stop < len(items) else ""
    return items[page.start : page.stop]
