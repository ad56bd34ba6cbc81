"""Prints what a ``Meter`` counts of known work. It counts all threads, so it needs a process without those of other tests."""

import json
import resource
import threading
import time

from kvferry.bench.handoff.drivers.meter import Meter


def work():
    """Wake up 60 times, and compute for 60 ms. A thread that is preempted as it starts a short sleep may never block."""
    num_wakeups = resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw + 60
    while resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw < num_wakeups:
        time.sleep(0.001)
    deadline = time.thread_time() + 0.06
    while time.thread_time() < deadline:
        pass


def main():
    assert threading.active_count() == 1
    meter = Meter()
    start = meter.read()
    work()
    with meter:
        work()
    meter.discard_last()
    idle = meter.read().since(start)
    with meter:
        work()
    thread = threading.Thread(target=work)
    thread.start()
    thread.join()
    print(json.dumps([idle, meter.read().since(start)]))


if __name__ == "__main__":
    main()
