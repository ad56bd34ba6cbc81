"""Reads the kernel's count of the memory that this process has registered."""

import re
from pathlib import Path


def count_pinned_bytes():
    return int(re.search(r"VmPin:\s*(\d+) kB", Path("/proc/self/status").read_text())[1]) << 10
