"""Describes the sidecars whose engines are not registered as instances, because they were refused or have no URL. Pure."""

from __future__ import annotations

from collections.abc import Iterable

from kvferry.common.redact import redact
from kvferry.node import NodeInfo


def describe_refusal(node: NodeInfo) -> str:
    return f"the sidecar {node.address.node} refused its engine: {redact(node.attach_error)}"


def describe_missing_url(node: NodeInfo) -> str:
    name = node.address.node
    return f"the sidecar {name} announces no URL for its engine, so set its engine_url (--engine-url) to route requests there"


def explain_unannounced(starting: Iterable[NodeInfo]) -> str:
    """Return why the first of these sidecars announces no engine, or "". The directory does not tell the two causes apart."""
    name = next((node.address.node for node in starting if not node.attach_error), "")
    return name and f"the engine of {name} is still loading, or its sidecar has neither --role nor --engine-url"


def explain_with_refusal(nodes: Iterable[NodeInfo], why: str = "") -> str:
    """Return ``why``, followed by the reason of the first sidecar that has refused its engine, or else has no URL for it."""
    refusal = ""
    for node in nodes:
        if node.attach_error:
            refusal = describe_refusal(node)
            break
        if not refusal and node.engine and not node.engine.url:
            refusal = describe_missing_url(node)
    if refusal in why:
        return why
    return f"{why.removesuffix('.')}; {refusal}" if why else refusal
