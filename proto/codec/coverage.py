"""Converts what an audit has compared to and from its message."""

from __future__ import annotations

from kvferry.common.protocol.sketches import Outcome, Verdict
from kvferry.proto import admin_pb2 as pb


def encode_coverage(verdict: Verdict) -> pb.AuditCoverage:
    return pb.AuditCoverage(
        num_exact_tokens=verdict.num_exact,
        num_recomputed_pages=verdict.num_recomputed,
        min_block_fault=verdict.min_block_fault,
        min_page_fault=verdict.min_page_fault,
        min_scale_fault=verdict.min_scale_fault,
        not_compared=verdict.skipped,
    )


def decode_coverage(coverage: pb.AuditCoverage, outcome: Outcome) -> Verdict:
    return Verdict(
        outcome,
        num_exact=coverage.num_exact_tokens,
        num_recomputed=coverage.num_recomputed_pages,
        min_block_fault=coverage.min_block_fault,
        min_page_fault=coverage.min_page_fault,
        min_scale_fault=coverage.min_scale_fault,
        skipped=tuple(coverage.not_compared),
    )
