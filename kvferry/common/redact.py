"""Removes credentials from text that is about to be logged, printed or returned to a client."""

import re

_MASK = "***"
# Matches a URL's user name and the colon before its password, but not the start of HOST:PORT.
_USER = r"[^\s:/?\[]*:(?!(?:\d*|PORT)(?:[/?#,\s'\"\]);:]|\.?$|\.\s))"
# A URL inside other text ends at whitespace, unless that whitespace is part of a password.
_EMBEDDED_URL = re.compile(rf"(?<=://)(?:(?=[^\s@]*\s){_USER}[^\n]{{0,256}}@)?\S+")
_SINGLE_URL = re.compile(r"(\s*[\w+.-]+://|(?!unix:)(?=[\w.%-]*:\S.*@|[\w.:/-]+\?\w+=))(.*)", re.DOTALL)
# What precedes the key in a link to the dashboard, which may be escaped or mistyped. Only a fragment with a slash names a view.
_BEFORE_KEY = r"(?:/admin[/\\#]*|#|%23)key(?:\\*=|%3D)|/admin[/\\]*#(?!/)"
_LINK_KEY = re.compile(rf"""({_BEFORE_KEY})(?:(?!['"][,.:;)\]]*(?:\s|$))\S)+""", re.IGNORECASE)
# A credential header as on the wire or in the repr of a dict or tuple, or the bare value of an Authorization header.
_CREDENTIAL = re.compile(
    r"""((?:authorization|x-api-key|x-kvferry-key|x-amz-security-token)(?:[:=]|\\?['"][:,]) *(?:b?\\?['"])?"""
    r"""(?:(?:bearer|basic) +)?|\bbearer +)(?:(?!['"](?:[\s,)\]}>]|$))\S)+""",
    re.IGNORECASE,
)


def redact(text: str) -> str:
    """Replace the user name, password, query string and ``#key=`` of each URL in ``text`` with ``***``.

    ``text`` is either one URL, with or without a scheme, or a message that contains URLs. The URLs need not be valid: a password
    may contain unescaped ``/``, ``#``, ``@``, ``?`` or spaces. If a URL is ambiguous, every part that could be secret is masked.

    A library's exception may quote a fragment of a password outside any URL, which this function cannot recognize. After a
    library fails to parse a URL, leave its message out and raise ``from None``.
    """
    text = _LINK_KEY.sub(rf"\1{_MASK}", text)
    if (single := _SINGLE_URL.fullmatch(text)) and not single[2].partition(" ")[0].rstrip(":,.").endswith(f"?{_MASK}"):
        text = single[1] + _mask(single[2])
    return _EMBEDDED_URL.sub(_mask_embedded, text)


def redact_headers(text: str) -> str:
    """Replace the keys in any HTTP headers that ``text`` quotes, as the exceptions of HTTP libraries do, with ``***``."""
    return _CREDENTIAL.sub(rf"\1{_MASK}", text)


def _mask_embedded(match: re.Match[str]) -> str:
    url = match[0].rstrip("'\")],.;:")
    return _mask(url) + match[0][len(url) :]


def _mask(url: str) -> str:
    """Mask a URL that is given without its scheme."""
    credentials, at, location = ("", "", url) if url.startswith("/") else url.rpartition("@")
    if "=" in credentials.partition("?")[2]:  # The last @ may be inside a query parameter.
        return _MASK
    if re.match(_USER, location):  # The text after the colon is not a port, so it may be a password that lacks its @HOST.
        return f"{_MASK if at else location.partition(':')[0]}:{_MASK}"
    location, query, _ = location.partition("?")
    return (f"{_MASK}@" if at else "") + location + (f"?{_MASK}" if query else "")
