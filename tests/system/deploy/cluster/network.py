"""Stands in for kube-proxy, a network plugin and the cluster's DNS, inside the runtime's network namespace.

As with kube-proxy, a Service is a NAT rule: a connection stays with its pod after the pod has left the Service.
"""

import contextlib
import socket
import struct
import subprocess
from pathlib import Path

from tests.system.deploy.runtime import GATEWAY, run_ip

_RULES = """
table ip cluster
delete table ip cluster
table ip cluster {{
  chain services {{
    {services}
  }}
  chain prerouting {{ type nat hook prerouting priority -100; jump services; }}
  chain output {{ type nat hook output priority -100; jump services; }}
  chain no_endpoints {{ ip daddr 10.96.0.0/24 meta l4proto tcp reject with tcp reset; }}
  chain local {{ type filter hook output priority 0; jump no_endpoints; }}
  chain forward {{
    type filter hook forward priority 0
    ct state established,related accept
    jump no_endpoints
    {policies}
  }}
}}
"""
_TYPE_A = 1
_NO_ERROR = 0x8580
_NO_SUCH_NAME = 0x8583


class Network:
    """Follows a cluster's Services, EndpointSlices and NetworkPolicies. ``resolver`` is its pods' resolv.conf."""

    def __init__(self, cluster):
        self._cluster = cluster
        self._rules = ""
        self.resolver = cluster.runtime.folder / "cluster-resolv.conf"
        self.resolver.write_text(f"nameserver {GATEWAY}\n")
        for name, value in {"ip_forward": "1", "conf/all/send_redirects": "0", "conf/pods/send_redirects": "0"}.items():
            Path("/proc/sys/net/ipv4", name).write_text(value)
        run_ip("route add 10.96.0.0/24 dev pods")
        cluster.spawn(self._serve_dns)

    def add_host(self):
        return self._cluster.runtime.add_host(is_routed=True)

    def sync(self):
        rules = _RULES.format(services="\n".join(self._list_service_rules()), policies="\n".join(self._list_policy_rules()))
        if rules != self._rules:
            subprocess.run(["nft", "-f", "-"], input=rules, text=True, check=True)
            self._rules = rules

    def resolve(self, name):
        """Return a Service's address, or those of its ready pods if it is headless."""
        service = self._cluster.get("Service", name)
        if service is None:
            return []
        if service["spec"]["clusterIP"] != "None":
            return [service["spec"]["clusterIP"]]
        return [address for address, _ in self._list_endpoints(name, "ready")]

    def _list_endpoints(self, service, condition):
        found = []
        for each in self._cluster.list("EndpointSlice"):
            if each["metadata"]["labels"]["kubernetes.io/service-name"] == service:
                endpoints = [endpoint for endpoint in each["endpoints"] or () if endpoint["conditions"][condition]]
                found += [(endpoint["addresses"][0], each["ports"]) for endpoint in endpoints]
        return found

    def _list_service_rules(self):
        for service in self._cluster.list("Service"):
            name = service["metadata"]["name"]
            spec = service["spec"]
            if spec["clusterIP"] == "None":
                continue
            [port] = spec["ports"]
            match = f"ip daddr {spec['clusterIP']} tcp dport {port['port']}"
            endpoints = self._list_endpoints(name, "ready") or self._list_endpoints(name, "serving")
            for index, (address, [target]) in enumerate(endpoints):
                yield f"{match} numgen inc mod {len(endpoints) - index} == 0 dnat to {address}:{target['port']}"

    def _list_policy_rules(self):
        isolated = []
        for policy in self._cluster.list("NetworkPolicy"):
            for address in self._select([policy["spec"]]):
                isolated.append(address)
                for rule in policy["spec"]["ingress"]:
                    sources = self._select(rule["from"]) if "from" in rule else ["0.0.0.0/0"]
                    ranges = [
                        f"{each['port']}-{each['endPort']}" if "endPort" in each else each["port"] for each in rule["ports"]
                    ]
                    ports = ", ".join(map(str, ranges))
                    yield from (f"ip saddr {source} ip daddr {address} tcp dport {{ {ports} }} accept" for source in sources)
        yield from (f"ip daddr {address} drop" for address in isolated)

    def _select(self, peers):
        """Return the addresses of NetworkPolicy peers. As with most plugins, no selector matches a pod on its host's network."""
        addresses = [peer["ipBlock"]["cidr"] for peer in peers if "ipBlock" in peer]
        selectors = [peer["podSelector"]["matchLabels"].items() for peer in peers if "podSelector" in peer]
        for pod in self._cluster.list("Pod"):
            is_selected = any(each <= pod["metadata"]["labels"].items() for each in selectors)
            if is_selected and "podIP" in pod["status"] and not pod["spec"].get("hostNetwork"):
                addresses.append(pod["status"]["podIP"])
        return addresses

    def _serve_dns(self):
        with socket.socket(type=socket.SOCK_DGRAM) as server:
            server.bind((GATEWAY, 53))
            server.settimeout(0.5)
            while not self._cluster.closed.is_set():
                with contextlib.suppress(TimeoutError):
                    query, client = server.recvfrom(512)
                    server.sendto(self._answer(query), client)

    def _answer(self, query):
        """Answer a DNS query by the first label of its name."""
        question = query[12 : query.index(0, 12) + 5]
        addresses = self.resolve(question[1 : 1 + question[0]].decode())
        flags = _NO_ERROR if addresses else _NO_SUCH_NAME
        if int.from_bytes(question[-4:-2]) != _TYPE_A:
            addresses = []
        records = [struct.pack("!HHHIH", 0xC00C, _TYPE_A, 1, 0, 4) + socket.inet_aton(each) for each in addresses]
        return query[:2] + struct.pack("!5H", flags, 1, len(records), 0, 0) + question + b"".join(records)
