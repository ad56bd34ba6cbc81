"""One run: periods in which the hosts change under traffic, each followed by a check of the rule.

The rule: whenever ``ib_write_bw`` could connect the hosts, hand-offs use RDMA within 30 s, on as many of the sender's working
ports as it has streams, or of those nearest to its GPU. Until then they use TCP and say why.
"""

import ctypes
import logging
import threading
import time
from collections import Counter
from concurrent.futures import wait
from random import Random

from kvferry.errors import CancelledByCallerError, DeadlineExceededError, KvferryError
from kvferry.handoff import PagesReady
from kvferry.transfer.verbs import adapters, events, watcher
from kvferry.transfer.verbs.libibverbs import objects
from kvferry.types import Path
from tests.sim.rails import changes
from tests.sim.rails.fabric import Fabric
from tests.sim.rails.kernel import STANDIN, Kernel
from tests.sim.rails.pool import LAYOUT, Pool, make_content

RULE_SECONDS = 30.0
_HANDOFF_SECONDS = 20.0
_LONG_OUTAGE_SECONDS = 150.0
_MAX_RUN_SECONDS = 3000

log = logging.getLogger(__name__)


class _ErrorRecorder(logging.Handler):
    def __init__(self, violations):
        super().__init__(logging.ERROR)
        self._violations = violations

    def emit(self, record):
        self._violations.append(self.format(record))


class World:
    def __init__(self, seed, hardware, *, is_uniform=False):
        ctypes.CDLL(None).sim_start(seed, _MAX_RUN_SECONDS)  # It blocks, so it must not hold the GIL.
        self.random = random = Random(seed)
        self.counts = Counter()
        self.fabric = Fabric(random, hardware, is_uniform=is_uniform)
        self.kernel = Kernel(self.fabric, has_netlink=random.random() < 0.9)
        self._is_direct = random.random() < 0.2
        self._is_growing = seed % 2 == 1
        self._has_checksums = random.random() < 0.3 and not self._is_direct
        self._abort_share = random.choice([0.0, 0.5])
        self._senders = random.choice([[0], [0], [0], [0, 1]])
        self._changes = random.sample(changes.CHANGES, random.randint(1, 4))
        self._violations = []
        self._touched = set()  # The NICs that have changed.
        self._changed_at = time.monotonic()
        self._pools = []

        adapters.discover = watcher.discover = self.kernel.discover
        watcher.read_port_states = self.kernel.read_port_states
        events.open_netlink = self.kernel.open_netlink
        objects.read_device_name = self.kernel.read_device_name
        adapters.find_node_of_page = lambda _: None
        logging.getLogger("kvferry").handlers = log.handlers = [_ErrorRecorder(self._violations)]
        threading.excepthook = lambda raised: log.error("a thread failed", exc_info=raised.exc_value)

    def run(self):
        """Raise AssertionError at the first violation."""
        self._start_pools()
        if self.random.random() < 0.8:  # Otherwise the first change meets the first connection.
            self._await_rule()
        for _ in range(self.random.choice([1, 1, 1, 2])):
            self._change_under_traffic()
            self._await_rule()
        if self.random.random() < 0.5:
            self._repair_all()
            self._await_rule()
        self._check_leaks()

    def _start_pools(self):
        log.info("%s, GPUs in slots %s", self.fabric.hardware, self.fabric.gpu_slots)
        log.info("%s, direct=%s%s", self.fabric.topology.value, self._is_direct, "".join(f"\n{n!r}" for n in self.fabric.nics))
        self._pools = [self._start_pool(host) for host in range(2)]

    def _start_pool(self, host):
        self.counts["starts"] += 1
        gpu = self.kernel.locate_gpu(host)
        pool = Pool(
            host,
            self.counts["starts"],
            self.random,
            self._violations,
            is_direct=self._is_direct,
            is_growing=self._is_growing,
            gpu=gpu,
        )
        log.info(
            "%s has %d streams, %s, timeout %d", pool.address, pool.num_streams, pool.settings.protection, pool.settings.timeout
        )
        self._changed_at = time.monotonic()
        return pool

    def _change_under_traffic(self):
        changer = threading.Thread(target=self._make_changes)
        changer.start()
        while changer.is_alive():
            for host in self._senders:
                self._hand_off(host, aborts=self.random.random() < self._abort_share)
            changer.join(self.random.choice([0.3, 2.0, 5.0]))
        if self.random.random() < 0.05:
            host = self.random.randrange(2)
            self._touched.update(self.fabric.nics)
            self._pools[host].close()
            self._pools[host] = self._start_pool(host)

    def _make_changes(self):
        """The first change falls into a hand-off, and the others into the recovery."""
        random = self.random
        for number in range(random.choice([1, 1, 2, 3])):
            time.sleep(random.random() * (random.choice([0.01, 1.0, 5.0]) if number else 0.003))
            change = random.choice(self._changes)
            nic = random.choice(self.fabric.nics)
            log.info("%s begins on %s", change.__name__, nic)
            self._touched.add(nic)
            change(self, nic)
            self.kernel.publish()
            log.info("%s has left %r", change.__name__, nic)
            self.counts["changes"] += 1
        self._changed_at = time.monotonic()

    def _repair_all(self):
        if self.random.random() < 0.03:  # Any backoff grows meanwhile.
            while time.monotonic() < self._changed_at + _LONG_OUTAGE_SECONDS:
                self._hand_off(0)
                time.sleep(10.0)
        log.info("all NICs are repaired")
        self._touched.update(self.fabric.nics)
        for nic in self.fabric.nics:
            changes.repair(self, nic)
        self.kernel.publish()
        self._changed_at = time.monotonic()

    def _hand_off(self, host, *, aborts=False):
        """Return the sender's report, or its error."""
        STANDIN.sim_enter_host(host)
        sender = self._pools[host]
        receiver = self._pools[1 - host]
        rails = self.kernel.list_rails(host)
        ticket = receiver.open_grant(has_checksums=self._has_checksums)
        try:
            outcome = self._send(sender, ticket, aborts=aborts)
        except KvferryError as error:
            outcome = error
        has_failed = isinstance(outcome, KvferryError)
        log.info("hand-off %d from %s: %s", ticket.grant.grant, sender.address.node, outcome if has_failed else outcome.path)
        assert has_failed or outcome.path is Path.RDMA or outcome.detail, "a hand-off used TCP without saying why"
        error = receiver.gate.conclude(ticket.grant, outcome if has_failed else None, _HANDOFF_SECONDS)
        outcome = outcome if has_failed else error or outcome
        if isinstance(outcome, KvferryError) and not aborts:
            self._check_failure(outcome, rails)
        self.counts["failed or aborted" if isinstance(outcome, KvferryError) else outcome.path.value] += 1
        assert not self._violations, self._violations[0]
        return outcome

    def _send(self, sender, ticket, *, aborts):
        (block,) = sender.gate.source
        sender.pages[:, block] = make_content(ticket.grant)
        handoff = sender.engine.open(ticket, [block], _HANDOFF_SECONDS)
        try:
            for layer in range(LAYOUT.layers):
                handoff.ready(PagesReady(layer, 1, 0, LAYOUT.block_tokens))
                time.sleep(self.random.choice([0.0, 0.003]))
        finally:
            future = handoff.abort(CancelledByCallerError("the request was aborted")) if aborts else handoff.finish()
            assert wait([future], _HANDOFF_SECONDS + 1).done, "a hand-off outlived its deadline"
        return future.result()

    def _check_failure(self, error, rails):
        assert not isinstance(error, DeadlineExceededError), f"a hand-off timed out: {error}"
        intact = [rail for rail in rails if self._touched.isdisjoint(rail)]
        assert not intact, f"a hand-off failed although a rail was intact: {error}"
        assert self._touched or self._is_direct, f"a hand-off failed although nothing had changed: {error}"

    def _await_rule(self):
        pending = list(self._senders)
        while pending:
            for host in tuple(pending):
                elapsed = time.monotonic() - self._changed_at
                if shortfall := self._find_shortfall(host):
                    assert elapsed < RULE_SECONDS, f"the rule is broken {elapsed:.0f} s after the last change: {shortfall}"
                else:
                    pending.remove(host)
                    self.counts[f"rule met within {5 * (int(elapsed) // 5 + 1):02} s"] += 1
            if pending:
                elapsed = time.monotonic() - self._changed_at
                time.sleep(max(0.0, min(1.5 + elapsed / 3, RULE_SECONDS - elapsed)))

    def _find_shortfall(self, host):
        working = self.fabric.list_working(host)
        outcome = self._hand_off(host)
        if isinstance(outcome, KvferryError):
            return f"hand-offs fail: {outcome}" if working or not self._is_direct else ""
        if working and outcome.path is not Path.RDMA:
            return f"hand-offs use TCP: {outcome.detail}"
        used = {sender for sender, _ in self.kernel.list_rails(host)}
        nearest = self.fabric.list_nearest(host)
        is_too_far = bool(used & (set(working) - set(nearest)))
        if is_too_far or len(used) < min(len(nearest), self._pools[host].num_streams):
            return f"rails use {sorted(map(str, used))} instead of {sorted(map(str, nearest))}"
        return ""

    def _find_leak(self):
        if num_held := sum(pool.gate.count_held() for pool in self._pools):
            return f"{num_held} blocks stay quarantined"
        if num_objects := STANDIN.sim_count_objects(True):
            return f"{num_objects} objects of removed devices stay open"
        max_rails = sum(self._pools[host].num_streams for host in self._senders)
        if (num_pairs := STANDIN.sim_count_queue_pairs()) > 2 * max_rails:
            return f"{num_pairs} queue pairs stay open for {max_rails} rails"
        num_pieces = sum(self._pools[nic.host].count_pieces() for nic in self.fabric.nics)
        if (num_regions := STANDIN.sim_count_regions()) > num_pieces + max_rails:  # A rail has a mailbox.
            return f"{num_regions} regions stay registered"
        return ""

    def _check_leaks(self):
        time.sleep(max(0.0, self.kernel.paused_until - time.monotonic()))
        STANDIN.sim_mark_objects()
        deadline = time.monotonic() + RULE_SECONDS
        while leak := self._find_leak():
            assert time.monotonic() < deadline, leak
            time.sleep(0.3)
        for pool in self._pools:
            pool.gate.check_free_blocks()
            pool.close()
        deadline = time.monotonic() + RULE_SECONDS
        while num_objects := STANDIN.sim_count_objects(False):
            assert time.monotonic() < deadline, f"{num_objects} objects stay open after the pools have closed"
            time.sleep(1.0)
        assert not self._violations, self._violations[0]
