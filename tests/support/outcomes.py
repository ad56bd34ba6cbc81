"""Finds the failures in the metrics of a router or a sidecar."""

from prometheus_client.parser import text_string_to_metric_families

_FAMILIES = ("requests", "request_retries", "handoffs", "failovers", "sidecar_transfers", "sidecar_receives")


def count_failures(metrics):
    """Return the value of each series of requests or transfers that have neither succeeded nor been cancelled."""
    counts = {}
    for family in text_string_to_metric_families(metrics):
        for sample in family.samples if family.name.removeprefix("kvferry_") in _FAMILIES else ():
            if sample.value and sample.labels.get("outcome") not in ("ok", "complete", "cancelled"):
                counts[sample.name, *sample.labels.values()] = sample.value
    return counts
