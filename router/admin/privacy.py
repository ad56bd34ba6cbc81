"""What callers without the admin role may ask and see.

Tenants can reach the router's HTTP port. A tenant name may be a secret cache salt, and a block key confirms a guessed prompt.
"""

from __future__ import annotations

import re
from functools import cache
from typing import Any

from google.protobuf.descriptor import Descriptor

from kvferry.keys import Namespace, get_tenant, namespace_label
from kvferry.proto import admin_pb2 as pb
from kvferry.router.admin.control.plane import ACTIONS
from kvferry.router.misses.causes import Cause, Miss, hide_other_tenants

_PRIVATE_FIELDS = ("caller", "key", "keys", "tenant", "tenants")
_QUOTATION = re.compile(r"""(?<!\w)['"`]|\{|\[\d""")


def needs_admin(method: str, request: object) -> bool:
    if isinstance(request, pb.LocatePrefixRequest):
        return bool(request.prefix.text or request.prefix.token_ids or request.prefix.key)
    if isinstance(request, pb.ListPrefixesRequest):
        return bool(request.key) or request.HasField("tenant")
    return method in ACTIONS or method in ("AuditPrompt", "LiftSuspensions", "ProbeLinks", "UpdateWeights", "WithdrawInstance")


def conceal(message: Any) -> None:
    """Replace tenant names by their metric labels, and remove keys and callers, at any depth of a response."""
    if isinstance(message, pb.Operation):  # Its errors may quote the query.
        parts: list[pb.Operation | pb.InstanceResult] = [message, *message.results]
        for each in parts:
            each.error = each.error and "Only admins can see the cause."
    if isinstance(message, pb.RequestRecord):
        misses = hide_other_tenants([Miss(Cause(each.cause), each.num_tokens, each.detail) for each in message.misses])
        del message.misses[:]
        message.misses.extend(pb.RequestMiss(**each._asdict()) for each in misses)
    if isinstance(message, pb.RequestRecord | pb.ErrorCount) and message.HasField("failure"):
        message.failure.message = _cut_at_quotation(message.failure.message, message.model)
    for field, value in message.ListFields():
        if field.message_type is not None:
            for inner in (value if field.is_repeated else (value,)) if _has_private_fields(field.message_type) else ():
                conceal(inner)
        elif field.name == "tenant":
            message.tenant = _label(value)
        elif field.name == "tenants":
            value[:] = [_label(name) for name in value]
        elif field.name in _PRIVATE_FIELDS:
            message.ClearField(field.name)


@cache
def _has_private_fields(kind: Descriptor) -> bool:
    if kind is pb.RequestFailure.DESCRIPTOR:
        return True
    return not kind.GetOptions().map_entry and any(
        _has_private_fields(each.message_type) if each.message_type else each.name in _PRIVATE_FIELDS for each in kind.fields
    )


def _cut_at_quotation(text: str, model: str) -> str:
    """Return an error message up to where it may quote a part of its request other than the model."""
    for quote in "'\"`":
        text = text.replace(f"{quote}{model}{quote}", model)
    found = _QUOTATION.search(text)
    return f"{text[: found.start()]}… Only admins can see the rest." if found else text


def _label(tenant: str) -> str:
    return tenant and namespace_label(get_tenant(Namespace(tenant)))
