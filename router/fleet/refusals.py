"""Describes the sidecars that have refused their engines. Such an engine is usually not registered as an instance. Pure."""

from __future__ import annotations

from collections.abc import Iterable

from kvferry.common.redact import redact
from kvferry.node import NodeInfo


def describe_refusal(node: NodeInfo) -> str:
    return f"the sidecar {node.address.node} refused its engine: {redact(node.attach_error)}"


def explain_with_refusal(nodes: Iterable[NodeInfo], why: str = "") -> str:
    """Return ``why``, followed by the reason of the first sidecar that has refused its engine, if any has."""
    refusal = next((describe_refusal(node) for node in nodes if node.attach_error), "")
    return f"{why.removesuffix('.')}; {refusal}" if why and refusal else why or refusal
