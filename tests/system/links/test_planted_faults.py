"""Plants faults one at a time in a serving cluster, and scores the incidents of both routers. See docs/operate/links.md."""

import asyncio
import json
import math
import subprocess
import sys
import time
from dataclasses import dataclass
from random import Random
from statistics import fmean, median, quantiles

import pytest

from tests.system.links.fabric import LINE_RATE
from tests.system.links.fleet import wait_until
from tests.system.net.deployment import HTTP

pytestmark = [pytest.mark.asyncio(loop_scope="session"), pytest.mark.timeout(1800)]

KINDS = ["cap sending"] * 3 + ["cap receiving"] * 3 + ["cap path"] * 5 + ["lose sending", "lose receiving", "flap"] * 3
# A late detection counts as a miss. The longest delay is only printed, because random loss and a busy CPU leave it unbounded.
MIN_PRECISION = 0.9
MIN_RECALL = 0.9
MAX_DELAY = 30
_GIVE_UP_SECONDS = 40
_HOLD_SECONDS = 3
_QUIET_SECONDS = 20
# requests per second; the prefill links carry at most 31
_NORMAL_LOAD = 3
_HEAVY_LOAD = 18


@dataclass
class Fault:
    kind: str
    host: str
    peer: str
    severity: float  # from 0 to 1
    started: float = math.inf
    detected: float = math.inf
    lifted: float = math.inf
    cleared: float = math.inf

    def plant(self, nics):
        """Return a description, and the context in which the fault exists."""
        nic = nics[self.host]
        cap = 0.3 - 0.2 * self.severity
        loss = 0.05 + 0.2 * self.severity
        period = 5 - 2 * self.severity
        match self.kind:
            case "cap sending":
                return f"to {cap:.0%}", nic.cap_sending(cap)
            case "cap receiving":
                return f"to {cap:.0%}", nic.cap_receiving(cap)
            case "cap path":
                return f"→ {self.peer} to {cap:.0%}", nics[self.peer].cap_path_from(nic, cap)
            case "flap":
                return f"every {period:.1f} s", nic.flap(period)
        return f"{loss:.0%}", nic.lose(loss, sending=self.kind == "lose sending")

    def is_named_by(self, incident):
        """Require the exact culprit. Loss and flapping affect both directions of a port, because ACKs are lost too."""
        sender = ("sender", self.host, "")
        receiver = ("receiver", "", self.host)
        culprits = {"cap sending": [sender], "cap receiving": [receiver], "cap path": [("path", self.host, self.peer)]}
        is_right = (incident["scope"], incident["sender"], incident["receiver"]) in culprits.get(self.kind, [sender, receiver])
        return is_right and self.started <= incident["time"] <= self.cleared


async def _run_fault(fleet, fault):
    async def find_incident():
        return next(filter(fault.is_named_by, await fleet.list_open(fleet.steering)), None)

    description, planted = fault.plant(fleet.nics)
    fault.started = time.time()
    result = "missed"
    async with planted:
        if incident := await wait_until(find_incident, _GIVE_UP_SECONDS):
            fault.detected = incident["time"]
            result = f"{incident['time'] - fault.started:4.1f} s  {incident['summary']}"
            await asyncio.sleep(_HOLD_SECONDS)
    fault.lifted = time.time()
    assert await wait_until(fleet.is_settled), "the link was not readmitted"
    fault.cleared = time.time()
    print(f"{f'{fault.kind} {fault.host} {description}':<42} {result}", flush=True)


async def _run_periods_without_faults(fleet, rng):
    print("\nhealthy, then busy with requests, then saturated by other traffic", flush=True)
    await asyncio.sleep(_QUIET_SECONDS)
    async with fleet.under_load(_HEAVY_LOAD, rng):
        await asyncio.sleep(_QUIET_SECONDS)
    nic = fleet.nics["decode-1"]
    before = nic.count_sent_bytes()
    with fleet.flooding(["prefill-0", "prefill-0", "decode-2"], "decode-0"), fleet.flooding(["decode-1"] * 3, "prefill-1"):
        await asyncio.sleep(_QUIET_SECONDS)
    assert 8 * (nic.count_sent_bytes() - before) > 0.5 * LINE_RATE * _QUIET_SECONDS


async def _score(fleet, router, faults):
    """Print a router's scores, and return its precision and recall. Every incident that it ever opened counts."""
    incidents = (await fleet.get_matrix(router))["incidents"]
    assert len(incidents) == max(each["id"] for each in incidents)
    wrong = [each for each in incidents if not any(fault.is_named_by(each) for fault in faults)]
    found = [[each["time"] - fault.started for each in incidents if fault.is_named_by(each)] for fault in faults]
    delays = [min(each) for each in found if each]
    precision = 1 - len(wrong) / len(incidents)
    recall = sum(each <= MAX_DELAY for each in delays) / len(faults)
    print(
        f"router {router.name}: precision {precision:.2f} of {len(incidents)} incidents, recall {recall:.2f} of {len(faults)} "
        f"faults, detection delay {median(delays):.1f} s median and {max(delays):.1f} s at most"
    )
    for each in wrong:
        during = next(
            (f"{fault.kind} {fault.host}" for fault in faults if fault.started <= each["time"] <= fault.cleared), "no fault"
        )
        print(f"  wrong, during {during}: {each['summary']} ({each['state']})")
    return precision, recall


def _report_ttft(label, requests):
    values = [1000 * each.ttft for each in requests]
    p90 = quantiles(values, n=10)[-1]
    print(f"TTFT {label:<28} mean {fmean(values):4.0f} ms, p50 {median(values):4.0f} ms, p90 {p90:4.0f} ms, n={len(values)}")
    return fmean(values)


async def _check_rail_steering(fleet, rng):
    """Add a prefill instance with two rails, and follow the bytes on one of them through a fault."""
    _, second = fleet.start_instance("prefill-2", num_rails=2)

    async def list_sources():
        command = [*fleet.hosts["prefill-2"]._within, "ss", "-Htn", "state", "established", "dport", "=", "7200"]
        return await asyncio.to_thread(subprocess.check_output, command, text=True)

    async def uses_second():
        return (await list_sources()).count(f"{second.ip}:") >= 3

    async def avoids_second():
        sources = await list_sources()
        return f"{second.ip}:" not in sources and len(sources.splitlines()) >= 6

    assert await wait_until(uses_second)
    async with fleet.under_load(_NORMAL_LOAD, rng):
        async with second.cap_sending(0.15):
            assert await wait_until(avoids_second)
            command = [sys.executable, "-m", "kvferry.cli", "links", f"--router={fleet.steering.ip}:{HTTP}"]
            shown = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True)
            print(f"\n$ kvferry links\n{shown.stdout}{shown.stderr}")
            assert shown.returncode == 1
            assert f"Sending from prefill-2 ({second.ip})" in shown.stdout
            metrics = (await fleet.http.get(f"http://{fleet.steering.ip}:{HTTP}/metrics")).text
            assert f'port="{second.ip}",receiver="",scope="sender",sender="prefill-2"' in metrics
        assert await wait_until(uses_second)


async def test_routers_detect_injected_link_faults_and_route_around_them(fleet, run_seed):
    rng = Random(run_seed)
    arrivals = Random(f"arrivals {run_seed}")
    faults = [Fault(kind, *rng.sample(sorted(fleet.hosts), 2), rng.random()) for kind in rng.sample(KINDS, len(KINDS))]
    started = time.time()
    async with fleet.under_load(_NORMAL_LOAD, arrivals):
        await _run_periods_without_faults(fleet, arrivals)
        for fault in faults:
            await _run_fault(fleet, fault)
    matrix = await fleet.get_matrix(fleet.steering)
    (fleet.folder / "matrix.json").write_text(json.dumps(matrix, indent=1))
    scores = [await _score(fleet, router, faults) for router in fleet.routers]
    print(f"readmission: {median(each.cleared - each.lifted for each in faults):.1f} s median")
    during = [each for each in fleet.requests if any(fault.detected <= each.started <= fault.lifted for fault in faults)]
    _report_ttft("without faults", [each for each in fleet.requests if each.started < started + _QUIET_SECONDS])
    steered = _report_ttft("in incidents, steering", [each for each in during if each.router is fleet.steering])
    plain = _report_ttft("in incidents, no steering", [each for each in during if each.router is fleet.plain])
    await _check_rail_steering(fleet, arrivals)
    texts = [each.text for each in fleet.requests]
    print(f"{texts.count(None)} of {len(texts)} requests failed")
    assert len(set(texts) - {None}) == 1, "the text is a checksum of the KV that arrived"
    assert 8 * median(each["bytesPerSecond"] for each in matrix["links"]) == pytest.approx(LINE_RATE, rel=0.25)
    for precision, recall in scores:
        assert precision >= MIN_PRECISION
        assert recall >= MIN_RECALL
    assert steered < plain
