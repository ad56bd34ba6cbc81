"""Parsers for the values that users type in flags, environment variables and connector settings.

Every parser ignores surrounding whitespace and raises ValueError with the rule that the input broke. The message never repeats
the input, which may contain credentials; the caller names the setting and quotes a redacted value.

``setup.py`` runs this file before the package is installed, so it may import only the standard library.
"""

from __future__ import annotations

import ipaddress
import math
import re
from collections.abc import Callable, Iterable
from enum import Enum
from fractions import Fraction
from pathlib import Path
from typing import TypeVar
from urllib.parse import urlsplit

T = TypeVar("T")
E = TypeVar("E", bound=Enum)

_DIGITS = r"\d+(?:_\d+)*"
_NUMBER = rf"\+?(?:{_DIGITS}(?:\.\d*)?|\.\d+)(?:[eE][+-]?\d{{1,3}})?"
_MAX_QUANTITY = 2**63 - 1
_MIN_BYTES_PER_SECOND = 125_000  # A data rate below this minimum almost certainly lacks its unit.

_POWERS = {"k": 1, "m": 2, "g": 3, "t": 4, "p": 5}
_SIZE_UNITS = {"": 1, "b": 1} | {
    prefix + suffix: (1000 if suffix == "b" else 1024) ** power
    for prefix, power in _POWERS.items()
    for suffix in ("", "i", "ib", "b")
}
_COUNT_UNITS = {"": 1} | {
    unit: base**power
    for prefix, power in _POWERS.items()
    for unit, base in ((prefix, 1000), (prefix.upper(), 1024), (prefix + "i", 1024), (prefix.upper() + "i", 1024))
}
_TIME_UNITS = {
    name: Fraction(seconds)
    for seconds, names in (
        ("1e-6", "us µs"),
        ("1e-3", "ms msec millisecond milliseconds"),
        ("1", "s sec secs second seconds"),
        ("60", "m min mins minute minutes"),
        ("3600", "h hr hrs hour hours"),
        ("86400", "d day days"),
    )
    for name in names.split()
}
_DTYPES = {
    "float64": ("fp64", "f64", "double"),
    "float32": ("fp32", "f32", "float"),
    "float16": ("fp16", "f16", "half"),
    "bfloat16": ("bf16",),
}
_GRPC_RESOLVERS = ("dns:", "ipv4:", "ipv6:", "unix-abstract:", "vsock:")


def parse_bool(text: str) -> bool:
    """Parse true/false, yes/no, on/off or 1/0, in any case."""
    word = text.strip().lower()
    if word in ("true", "t", "yes", "y", "on", "1"):
        return True
    if word in ("false", "f", "no", "n", "off", "0"):
        return False
    raise ValueError("expected true or false (or yes/no, on/off, 1/0)")


def parse_number(text: str) -> float:
    """Parse a finite, non-negative number."""
    expected = "expected a finite number such as 3 or 0.5"
    number, unit = _split_quantity(text, expected)
    if unit:
        raise ValueError(expected)
    return float(number)


def parse_count(text: str) -> int:
    """Parse a non-negative integer. Suffixes follow vLLM: ``8k`` is 8000 and ``8K`` is 8192. ``8Ki`` is also 8192."""
    expected = "expected a whole number such as 16, 8k (8000) or 8K (8192)"
    number, unit = _split_quantity(text, expected)
    if unit not in _COUNT_UNITS or (number * _COUNT_UNITS[unit]).denominator != 1:
        raise ValueError(expected)
    return int(_bounded(number * _COUNT_UNITS[unit]))


def parse_size(text: str) -> int:
    """Parse a size into bytes, ignoring case. ``1G``, ``1Gi`` and ``1GiB`` are 2**30 bytes; ``1GB`` is 10**9."""
    expected = "expected a size such as 512MiB or 2GiB"
    number, unit = _split_quantity(text.lower(), expected)
    if unit not in _SIZE_UNITS:
        raise ValueError(expected)
    if _SIZE_UNITS[unit] == 1 and number.denominator != 1:
        raise ValueError("a fractional size needs a unit, as in 1.5GiB")
    return int(_bounded(number * _SIZE_UNITS[unit]))


def parse_rate(text: str) -> int:
    """Parse a data rate into bytes per second, or 0 for no limit.

    ``100Gbit``, ``100Gbps`` and ``100Gb/s`` are bits. ``10GB/s``, ``10GiB`` and a bare number are bytes. ``100G`` is ambiguous.
    """
    if _fold(text) in ("off", "none", "unlimited", "false"):
        return 0
    expected = "expected a rate in bits or bytes, such as 100Gbit or 10GB/s"
    number, unit = _split_quantity(re.sub(r"(?i)(/ ?s(ec(ond)?)?|ps)$", "", text.strip()), expected)
    if not (match := re.fullmatch(r"(?i)(?:([kmgt])(i?))?(b|bits?|bytes?)", unit or "B")):
        raise ValueError(expected)
    scale = (1024 if match[2] else 1000) ** _POWERS[match[1].lower()] if match[1] else 1
    rate = number * scale / (8 if match[3] == "b" or match[3].lower().startswith("bit") else 1)
    if 0 < rate < _MIN_BYTES_PER_SECOND:
        raise ValueError("the rate must be at least 1Mbit; a number without a unit is in bytes per second")
    return int(_bounded(rate))


def format_count(count: int, noun: str) -> str:
    """Return the count and the noun, such as "1 block" or "2 blocks"."""
    return f"{count} {noun}{'' if count == 1 else 's'}"


def format_size(nbytes: int) -> str:
    """Format a byte count in the largest binary unit that divides it exactly, such as ``64MiB``."""
    unit = next(power for power in (4, 3, 2, 1, 0) if nbytes % 1024**power == 0) if nbytes else 0
    return f"{nbytes // 1024**unit}{('', 'KiB', 'MiB', 'GiB', 'TiB')[unit]}"


def parse_duration(text: str, *, unit: str = "s", allow_infinite: bool = False) -> float:
    """Parse a non-negative duration such as ``30``, ``30s``, ``500ms`` or ``1h30m``.

    Args:
        text: The duration.
        unit: Unit of the result, and of a number written without one.
        allow_infinite: Whether to accept ``inf``, ``none``, ``never`` and ``off``, which all return ``math.inf``.
    """
    expected = "expected a duration such as 30s, 500ms, 5m or 1h30m"
    text = text.strip().lower()
    if allow_infinite and text.removeprefix("+") in ("inf", "infinity", "none", "never", "off"):
        return math.inf
    # A new term starts at a digit that follows a unit. An "e" after a digit is an exponent, not a unit.
    terms = [_split_quantity(term, expected) for term in re.split(r"(?<=[a-z])(?<![\d.]e)\s*(?=\d)", text)]
    if len(terms) == 1 and not terms[0][1]:
        return float(terms[0][0])
    if any(name not in _TIME_UNITS for _, name in terms):
        raise ValueError(expected)
    return float(sum(number * _TIME_UNITS[name] for number, name in terms) / _TIME_UNITS[unit])


def parse_choice(text: str, choices: Iterable[str]) -> str:
    """Return the choice that ``text`` names, ignoring case, hyphens and underscores."""
    known = {_fold(choice): choice for choice in choices}
    if _fold(text) not in known:
        raise ValueError(f"expected one of: {', '.join(known.values())}")
    return known[_fold(text)]


def parse_enum(text: str, members: Iterable[E]) -> E:
    """Return the member whose value ``text`` names, matched as in :func:`parse_choice`."""
    by_value = {str(member.value): member for member in members}
    return by_value[parse_choice(text, by_value)]


def parse_dtype(text: str) -> str:
    """Return torch's name for a floating-point type, accepting short forms such as ``bf16``, ``fp16`` and ``half``."""
    word = text.strip().lower().removeprefix("torch.")
    return parse_choice(next((name for name, aliases in _DTYPES.items() if word in aliases), word), _DTYPES)


def parse_name(text: str) -> str:
    """Parse a non-empty, case-sensitive name."""
    return parse_exact_name(_strip_nonempty(text))


def parse_exact_name(text: str) -> str:
    """Parse a name whose surrounding spaces are significant, such as a tenant's."""
    try:
        text.encode()
    except UnicodeEncodeError:
        raise ValueError("the value must be valid UTF-8") from None
    return text


def _strip_nonempty(text: str) -> str:
    if not text.strip():
        raise ValueError("the value must not be empty")
    return text.strip()


def file_path(text: str) -> Path:
    """Parse a file or directory path, expanding a leading ``~``."""
    if "://" in text:
        raise ValueError("expected a local path, not a URL")
    try:
        return Path(_strip_nonempty(text)).expanduser()
    except RuntimeError:
        raise ValueError("the home directory that ~ refers to is unknown") from None


def parse_port(text: str) -> int:
    """Parse a TCP port, 0 to 65535."""
    if not re.fullmatch(rf"\+?{_DIGITS}", text.strip()) or int(text) > 65535:
        raise ValueError("ports are 0 to 65535")
    return int(text)


def parse_host(text: str) -> str:
    """Parse a host name or IP address. IPv6 brackets are removed; an empty host or ``*`` means all IPv4 interfaces."""
    host = text.strip()
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif host in ("", "*"):
        return "0.0.0.0"  # noqa: S104
    if not _is_ipv6(host) and not re.fullmatch(r"(?:[\w-]{1,63}\.)*[\w-]{1,63}\.?", host):
        raise ValueError("expected a host name or IP address, without a scheme or port")
    return host


def parse_address(text: str) -> str:
    """Parse a TCP address into ``HOST:PORT``, with brackets around an IPv6 host.

    A ``tcp://`` or ``grpc://`` prefix is dropped, and ``:PORT`` means all IPv4 interfaces.
    """
    expected = "expected HOST:PORT, such as 10.0.0.7:7100 or [::1]:7100"
    host, colon, port = re.sub(r"(?i)^(tcp|grpc)://", "", text.strip()).rstrip("/").rpartition(":")
    if not colon or not port.strip().isdecimal():
        raise ValueError(expected)
    try:
        host = parse_host(host)
    except ValueError:
        raise ValueError(expected) from None
    return f"{f'[{host}]' if ':' in host else host}:{parse_port(port)}"


def parse_target(text: str) -> str:
    """Parse a gRPC endpoint: ``HOST:PORT`` or ``unix:PATH``. Targets for gRPC's other resolvers, such as ``dns:``, are kept."""
    text = text.strip()
    if text.lower().startswith("unix:"):
        return f"unix:{file_path(text[len('unix:') :].removeprefix('//'))}"
    return text if text.startswith(_GRPC_RESOLVERS) else parse_address(text)


def parse_advertised(text: str) -> str:
    """Parse the address that a listener announces to peers. A bare host gets port 0, which stands for the bound port."""
    text = text.strip()
    if text.isdecimal() or re.fullmatch(r"\*?(:\d+)?", text):
        raise ValueError("expected HOST or HOST:PORT; the host is missing")
    # In an IPv6 address without brackets, a decimal last group is taken as the port, because manifests write "$(POD_IP):7200".
    host, _, port = text.rpartition(":")
    if _is_ipv6(text) and not (_is_ipv6(host) and port.isdecimal()):
        text = f"[{text}]"
    return parse_target(f"{text}:0" if ":" not in text or text.endswith("]") else text)


def parse_directory(text: str) -> str:
    """Parse the location of the cluster directory: a router's gRPC endpoint, or a Redis URL (which its client validates)."""
    scheme, separator, rest = text.strip().partition("://")
    if separator and scheme.lower() not in ("tcp", "grpc", "http", "https"):
        return f"{scheme.lower()}://{rest}"
    try:
        return parse_target(text)
    except ValueError:
        raise ValueError("expected a router's --directory-listen address (HOST:PORT or unix:PATH) or redis://HOST:PORT") from None


def parse_url(text: str) -> str:
    """Parse the base URL of an HTTP server.

    The scheme defaults to ``http``. A trailing slash, ``/v1`` or OpenAI endpoint path is dropped; any other path is kept.
    """
    expected = "expected an HTTP URL such as http://10.0.0.7:8000"
    text = text.strip()
    if "@" in text:
        raise ValueError("credentials in the URL are not supported")
    if "?" in text or "#" in text:
        raise ValueError("a base URL cannot have a query or fragment")
    try:
        parts = urlsplit(text if "://" in text else f"http://{text}")
        host = parse_host(parse_name(parts.hostname or ""))
        port = parts.port
    except ValueError:
        raise ValueError(expected) from None
    # A bare number is a port or an instance count. "http:/host" and "unix:/path" would pass as hosts named "http" and "unix".
    is_mistyped = "://" not in text and (host.isdecimal() or parts.netloc.endswith(":") or parts.path.startswith("//"))
    if parts.scheme not in ("http", "https") or port == 0 or is_mistyped or re.search(r"[^!-~]", parts.path):
        raise ValueError(expected)
    path = re.sub(r"/v1(/models|(/chat)?/completions)?$", "", parts.path.rstrip("/"))
    return f"{parts.scheme}://{parts.netloc}{path.rstrip('/')}"


def parse_pair(text: str, example: str) -> tuple[str, str]:
    """Split ``NAME=VALUE`` at the last ``=`` and trim both sides. The name may be empty. ``example`` is shown in the error."""
    name, equals, value = text.rpartition("=")
    if not equals or not value.strip():
        raise ValueError(f"expected NAME=VALUE, such as {example}")
    if re.search(r"=\s*[\d.]+\s*[a-zA-Z%]*[\s;]+\S", name):
        raise ValueError("separate NAME=VALUE entries with commas")
    return name.strip(), value.strip()


def name_list(text: str) -> tuple[str, ...]:
    """Split a list at commas and newlines, trimming the items and dropping empty ones."""
    return tuple(name.strip() for name in re.split(r"[,\n]", text) if name.strip())


def list_of(parse_item: Callable[[str], T]) -> Callable[[str], tuple[T, ...]]:
    """Return a parser for a comma-separated list. It keeps the order and drops repeated items."""
    return lambda text: tuple(dict.fromkeys(map(parse_item, name_list(text))))


def size_list(text: str) -> tuple[int, ...]:
    """Parse a non-empty, comma-separated list of sizes into bytes."""
    if re.search(r"\d,0\d\d", text):
        raise ValueError("commas separate list items, not thousands")
    return tuple(map(parse_size, name_list(text) or ("",)))


def _split_quantity(text: str, expected: str) -> tuple[Fraction, str]:
    """Split ``text`` into an exact non-negative number and its unit. ``expected`` is the error message for malformed input."""
    match = re.fullmatch(rf"(-?)({_NUMBER})\s*([a-zA-Zµ]*)", text.strip())
    if not match:
        raise ValueError(expected)
    number = Fraction(match[2])
    if match[1] and number:
        raise ValueError("the value must not be negative")
    return _bounded(number), match[3]


def _bounded(number: Fraction) -> Fraction:
    if number > _MAX_QUANTITY:
        raise ValueError("the value is too large")
    return number


def _fold(word: str) -> str:
    return word.strip().lower().replace("-", "").replace("_", "")


def _is_ipv6(host: str) -> bool:
    try:
        ipaddress.IPv6Address(host)
    except ValueError:
        return False
    return True
