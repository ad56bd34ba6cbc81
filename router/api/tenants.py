"""Derives a request's cache namespace from ``x-kvferry-namespace``, ``kv_namespace`` and ``cache_salt``. Pure.

The result is hashed into stored block keys, so the derivation must not change between releases.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass

from kvferry.errors import InvalidRequestError
from kvferry.keys import Namespace, derive_namespace, is_derived

NAMESPACE_HEADER = "x-kvferry-namespace"
MAX_NAMESPACE = 256

_VALID_VLLM_SALT = re.compile(r"[^@/\\\x00]{1,128}")
_SURROGATE = re.compile(r"[\ud800-\udfff]")


@dataclass(frozen=True, slots=True)
class Tenant:
    """The namespace name and the cache salt of a request. Each is empty if the request does not set it."""

    name: str = ""
    salt: str = ""

    @staticmethod
    def parse(headers: Sequence[str], kv_namespace: object, cache_salt: object) -> Tenant:
        """Validate all values of the namespace header and the two body fields. Raises InvalidRequestError."""
        if not headers and kv_namespace is None and cache_salt is None:
            return _NO_TENANT
        names = {_check_string(NAMESPACE_HEADER, _decode_header(value)) for value in headers}
        if len(names) > 1:  # A gateway may have appended its header to one that the client sent.
            raise InvalidRequestError(f"{NAMESPACE_HEADER}: is repeated with different values", field=NAMESPACE_HEADER)
        if kv_namespace is not None:
            names.add(_check_string("kv_namespace", kv_namespace))
        if len(names) > 1:
            raise InvalidRequestError(f"kv_namespace: contradicts the header {NAMESPACE_HEADER}", field="kv_namespace")
        if cache_salt == "":
            raise InvalidRequestError("cache_salt: must not be empty", field="cache_salt")
        return Tenant(next(iter(names), ""), "" if cache_salt is None else _check_string("cache_salt", cache_salt))

    @property
    def namespace(self) -> Namespace:
        """The one value that is set, or a hash of both.

        A single value that looks like such a hash is hashed too, so that it cannot name another tenant's namespace.
        """
        single = self.name or self.salt
        return derive_namespace(self.name, self.salt) if (self.name and self.salt) or is_derived(single) else Namespace(single)

    @property
    def vllm_salt(self) -> str:
        """The namespace in a form that vLLM accepts as a ``cache_salt``.

        Raises InvalidRequestError if a salt leaves no room for the name, because the request would escape the name's quota.
        """
        if not (self.name or self.salt):
            return ""
        if not self.name or _VALID_VLLM_SALT.fullmatch(self.namespace):
            return self.namespace
        derived = derive_namespace(self.name, self.salt)
        if _VALID_VLLM_SALT.fullmatch(derived):
            return derived
        if self.salt:
            what = "cache_salt: cannot be combined with a tenant name of more than 87 characters"
            raise InvalidRequestError(what, why="vLLM limits the combined salt to 128 characters", field="cache_salt")
        return derived[derived.rindex("~") :]


_NO_TENANT = Tenant()


def _decode_header(value: str) -> str:
    """Decode a header as UTF-8, which curl and gateways send, or else as Latin-1, which requests and browsers send.

    aiohttp has decoded ``value`` as UTF-8, with a surrogate for each invalid byte.
    """
    return value.encode(errors="surrogateescape").decode("latin-1") if _SURROGATE.search(value) else value


def _check_string(field: str, value: object) -> str:
    if not isinstance(value, str) or len(value) > MAX_NAMESPACE:
        raise InvalidRequestError(f"{field}: must be a string of at most {MAX_NAMESPACE} characters", field=field)
    if _SURROGATE.search(value):
        raise InvalidRequestError(f"{field}: must not contain a lone surrogate", field=field)
    return value
