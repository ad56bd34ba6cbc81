"""``kvferry blocks namespaces``: shows each tenant's block usage, cache hits and miss reasons."""

from __future__ import annotations

import json
from collections import Counter

from kvferry.cli.blocks.options import (
    NamespacesConfig,
)
from kvferry.cli.blocks.session import report_failures, with_client
from kvferry.cli.blocks.tables import new_console, new_table, size
from kvferry.proto import admin_pb2 as pb

_NUMERIC_COLUMNS = ("blocks", "sent", "hits", "misses")


def run(config: NamespacesConfig) -> int:
    """Print per-namespace totals over the selected nodes. Return 1 if a node did not respond, otherwise 0."""
    request = pb.ListTenantsRequest(instance=config.node)
    response = with_client(config, lambda client: client.list_all(request, pb.ListTenantsResponse))
    tenants = sorted(response.tenants, key=lambda each: each.tenant)
    if config.json:
        print(json.dumps([_to_json(each) for each in tenants], indent=2))
    else:
        table = new_table("tenant", "label", *_NUMERIC_COLUMNS, "miss reasons", right=_NUMERIC_COLUMNS)
        for each in tenants:
            misses = Counter(dict(each.misses))
            reasons = ", ".join(f"{count} {reason.replace('_', ' ')}" for reason, count in misses.most_common())
            blocks = f"{each.num_blocks} of {each.quota_blocks}" if each.quota_blocks else str(each.num_blocks)
            counts = blocks, size(each.sent_bytes), str(each.num_hit_blocks), str(misses.total())
            table.add_row(each.tenant or "(none)", each.label, *counts, reasons)
        new_console().print(table if tenants else "No cache lookups or tenants' writes have been recorded.")
    return report_failures(config, response.failures)


def _to_json(usage: pb.TenantUsage) -> dict[str, object]:
    return {
        "namespace": usage.tenant,
        "label": usage.label,
        "blocks": usage.num_blocks,
        "quota": usage.quota_blocks or None,
        "sent_bytes": usage.sent_bytes,
        "found": usage.num_hit_blocks,
        "missed": dict(usage.misses),
    }
