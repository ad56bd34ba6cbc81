"""Runs tests in guest kernels with soft-RoCE devices, and passes their output on as it arrives."""

import os
import re
import subprocess
import sys
import tempfile
import time
from collections import defaultdict, deque
from contextlib import ExitStack
from pathlib import Path

ROOT = Path(__file__).parents[2]
# A page fault is about a hundred times slower in the guest, so malloc keeps freed memory and libraries start no thread pools.
GUEST_VARIABLES = ("MALLOC_MMAP_MAX_=0", "MALLOC_TRIM_THRESHOLD_=1073741824", "MALLOC_ARENA_MAX=1", "OMP_NUM_THREADS=1")
# pytest names its temporary directory after the user. Cleaning the host's, while its own runs do so too, fails with ESTALE.
GUEST_VARIABLES += ("LOGNAME=vm",)
# Each test has its own timeout in the guest, and prints a line. This limit is for a kernel that hangs.
MAX_SILENT_SECONDS = 1500
_INHERITED_VARIABLES = ("KVFERRY_VLLM_PYTHON", "KVFERRY_ENGINE_PYTHON")
_GUEST_MIB = 6000
_MAX_GUESTS = 4
_POLL_SECONDS = 0.1


def count_guests(jobs):
    """Return the number of guests for a value of make's ``JOBS``. With less than a core each, they miss deadlines."""
    if jobs != "auto":
        return max(1, int(jobs))
    num_idle_cores = round(len(os.sched_getaffinity(0)) - os.getloadavg()[0])
    memory_mib = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") >> 20
    return max(1, min(num_idle_cores, memory_mib // _GUEST_MIB, _MAX_GUESTS))


def run_guests(launcher, tests, max_guests, show):
    """Run the node IDs ``tests`` in guests, call ``show`` with each line that they print, and return their failures.

    Each file gets a new guest. Under User-Mode Linux, a process hangs or crashes once its scattered pages take all the mappings
    that the host allows (``vm.max_map_count``). One pytest process for the whole suite gets there when a test imports torch.
    """
    by_file = defaultdict(list)
    for test in tests:
        by_file[test.partition("::")[0]].append(test)
    waiting = deque(by_file.values())
    guests = []
    running = []
    with ExitStack() as stack:
        while waiting or running:
            while waiting and len(running) < max_guests:
                guest = _Guest(stack, f"guest {len(guests) + 1}", _build_command(launcher, waiting.popleft()), show)
                guests.append(guest)
                running.append(guest)
            time.sleep(_POLL_SECONDS)
            running = [guest for guest in running if guest.poll()]
    failures = [guest.failure for guest in guests if guest.failure]
    if not any(guest.has_passed_a_test() for guest in guests):
        failures.append("no test passed in a guest")
    return failures


def _build_command(launcher, tests):
    max_seconds = MAX_SILENT_SECONDS * len(tests)
    return [
        *(launcher, "--net=netns", f"--timeout={max_seconds}", f"--mem={_GUEST_MIB}", f"--env=PYTHONPATH={ROOT}"),
        *(f"--env={variable}" for variable in GUEST_VARIABLES),
        *(f"--env={name}={os.environ.get(name, '')}" for name in _INHERITED_VARIABLES),
        *("--env=KVFERRY_RDMA_VM=", "--"),
        *(sys.executable, "-m", "pytest", "-p", "no:cacheprovider", "--color=no", "--verbose", "--durations=10", *tests),
    ]


class _Guest:
    def __init__(self, stack, name, command, show):
        self.failure = ""
        self._name = name
        self._show = show
        self._lines = []
        self._unfinished_line = ""
        self._printed_at = time.monotonic()
        # Unlike a pipe, a file never blocks the guest, whose tests check deadlines.
        log = stack.enter_context(tempfile.NamedTemporaryFile())  # noqa: SIM115
        self._output = stack.enter_context(Path(log.name).open(errors="replace"))  # noqa: SIM115
        self._process = stack.enter_context(subprocess.Popen(command, cwd=ROOT, stdout=log, stderr=log))
        stack.callback(self._process.terminate)

    def poll(self):
        """Show the new lines of output, and return whether the guest is still at work."""
        status = self._process.poll()
        self._show_new_lines()
        if status is None:
            if time.monotonic() - self._printed_at < MAX_SILENT_SECONDS:
                return True
            self._fail(f"has printed nothing for {MAX_SILENT_SECONDS} s")
            self._process.terminate()
        elif status != 0:
            self._fail(f"exited with status {status}")
        return False

    def has_passed_a_test(self):
        return any(re.search(r"\d+ passed", line) for line in self._lines)

    def _show_new_lines(self):
        text = self._unfinished_line + self._output.read()
        *lines, self._unfinished_line = text.split("\n")
        for line in lines:
            self._printed_at = time.monotonic()
            self._lines.append(line)
            self._show(f"{self._name}: {line}")

    def _fail(self, why):
        failed = [line for line in self._lines if line.startswith(("FAILED", "ERROR"))]
        # An unfinished line names the test that was running.
        self.failure = "\n".join([f"{self._name} {why}", *failed, self._unfinished_line]).rstrip()
