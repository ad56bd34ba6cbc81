"""Decides which HTTP header fields pass through the router, as RFC 9110 requires of a gateway. Pure."""

from __future__ import annotations

from collections.abc import Mapping

from multidict import CIMultiDict

from kvferry.common.protocol.hit_counts import HITS_HEADER
from kvferry.common.protocol.timing import TOKENIZE_HEADER
from kvferry.common.protocol.trails import ACTION_HEADER, VERSIONS_HEADER
from kvferry.common.protocol.wanted_weights import REQUIRED_HEADER

_NOT_FORWARDED = frozenset(
    {
        # These describe one connection (7.6.1), or authenticate to one proxy (11.7).
        *("connection", "keep-alive", "proxy-connection", "te", "transfer-encoding", "upgrade"),
        *("proxy-authenticate", "proxy-authentication-info", "proxy-authorization"),
        # The router sets or handles these headers itself.
        *("accept-encoding", "date", "expect", "host", "server", "trailer", "x-request-id"),
        *(ACTION_HEADER, HITS_HEADER, REQUIRED_HEADER, TOKENIZE_HEADER, VERSIONS_HEADER),
        # These describe the bytes of a body, which the router decodes and edits.
        *("content-digest", "content-encoding", "content-length", "content-md5", "digest", "repr-digest"),
    }
)


def add_field(headers: CIMultiDict[str], name: str, value: str) -> None:
    """Add a field with a lower-case name, and join it to an earlier one. Set-Cookie cannot be joined (5.3), so it is repeated."""
    if name in headers and name != "set-cookie":
        headers[name] += ("; " if name == "cookie" else ", ") + value
    else:
        headers.add(name, value)


def build_inbound(headers: CIMultiDict[str], http_version: str) -> CIMultiDict[str]:
    """Remove the fields that a request's Connection field names, and add the router to its Via field (7.6.3), in place.

    Do this before adding any field of the router's own, which a client could otherwise remove.
    """
    if "connection" in headers:
        for name in (*_list_connection_options(headers), "connection"):
            headers.popall(name, None)
    headers.add("via", f"{http_version} kvferry")
    return headers


def is_utf8(value: str) -> bool:
    """Return whether aiohttp can send a value. It writes only UTF-8, and reads each other byte as a surrogate."""
    return value.isascii() or not any("\ud800" <= each <= "\udfff" for each in value)


def filter_headers(headers: Mapping[str, str]) -> CIMultiDict[str]:
    """Return the fields of a request or response to forward, by lower-case name."""
    dropped = _NOT_FORWARDED | _list_connection_options(headers) if "connection" in headers else _NOT_FORWARDED
    kept: CIMultiDict[str] = CIMultiDict()
    for given, value in headers.items():
        if (name := given.lower()) in dropped:
            continue
        if name in kept:
            add_field(kept, name, value)
        else:
            kept[name] = value
    return kept


def _list_connection_options(headers: Mapping[str, str]) -> set[str]:
    values = [value for name, value in headers.items() if name.lower() == "connection"]
    return {option.strip(" \t").lower() for value in values for option in value.split(",")}
