"""The IDs of stored responses. Each names its tenant and its instance, so that routers need no shared state. Pure.

An ID is the key under which vLLM stores the response. Editing it to name another tenant therefore makes it name no response,
which is why the tenant's digest needs no secret.
"""

from __future__ import annotations

import hashlib
import re

_BOUND_ID = re.compile(r"resp_([0-9a-f]{32})_([0-9a-f]{16})[0-9a-f]{12}")


def build_id(nonce: str, tenant: str, instance_tag: str) -> str:
    """Return an ID for a ``nonce`` of 32 hex digits. The default tenant, whose name is empty, gets no digest."""
    return f"resp_{nonce}_{_digest(nonce, tenant)}{instance_tag}" if tenant else f"resp_{nonce}{instance_tag}"


def is_owner(tenant: str, response_id: str) -> bool:
    """Return whether ``tenant`` may use an ID. Every ID without a tenant's digest belongs to the default tenant."""
    if bound := _BOUND_ID.fullmatch(response_id):
        return bool(tenant) and bound[2] == _digest(bound[1], tenant)
    return not tenant


def _digest(nonce: str, tenant: str) -> str:
    return hashlib.sha256(f"{nonce}{tenant}".encode()).hexdigest()[:16]
