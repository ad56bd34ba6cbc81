"""Stands in for Prometheus and KEDA between no replica and one, where a HorizontalPodAutoscaler has no part."""

import contextlib
import re
import threading
import time

import httpx

from tests.system.deploy.apiserver import locate
from tests.system.deploy.helm import decode
from tests.system.deploy.serving import connect

_COOLDOWN_SECONDS = 10  # KEDA's default of 300 s would only make the test longer.


class Keda:
    """Follows the series in the query of a role's ScaledObject. Any value above 0 activates the workload."""

    def __init__(self, cluster, role):
        self._cluster = cluster
        self._spec = cluster.api.list("ScaledObject", cluster.namespace)[f"kvferry-{role}"]["spec"]
        [trigger] = self._spec["triggers"]
        name, label = re.search(r'(kvferry_\w+)\{.*(role="\w+")', trigger["metadata"]["query"]).groups()
        self._series = re.compile(rf"^{name}\{{.*{label}\}} (\S+)", re.MULTILINE)
        self._stopped = threading.Event()

    @contextlib.contextmanager
    def running(self):
        self._cluster.spawn(self._run)
        try:
            yield self
        finally:
            self._stopped.set()

    def _run(self):
        active_at = time.monotonic()
        while not self._stopped.wait(1):
            values = self._scrape()
            if any(values):
                active_at = time.monotonic()
                self._scale(1)
            elif values and time.monotonic() - active_at > _COOLDOWN_SECONDS:
                self._scale(self._spec["minReplicaCount"])

    def _scrape(self):
        ca = decode(self._cluster.get("Secret", "kvferry-https-tls"), "ca.crt")
        key = decode(self._cluster.get("Secret", "kvferry-auth"), "user-key")
        values = []
        for address in self._cluster.network.resolve("kvferry-router"):
            with contextlib.suppress(httpx.TransportError), connect(address, "kvferry-router", ca, key) as http:
                found = self._series.findall(http.get("/metrics").text)
                assert found, "a router lacks the series"
                values += map(float, found)
        return values

    def _scale(self, replicas):
        target = self._spec["scaleTargetRef"]
        path = f"{locate(target['kind'], self._cluster.namespace)}/{target['name']}/scale"
        self._cluster.api.patch(path, {"spec": {"replicas": replicas}})
