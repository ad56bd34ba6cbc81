"""Finds processes by their command lines, and counts the open descriptors of this one."""

import os
from pathlib import Path


def read_command(pid):
    """Return a process's command line, which is empty once it has exited."""
    try:
        return Path(f"/proc/{pid}/cmdline").read_text()
    except OSError:
        return ""


def find_processes(text):
    return [int(each.name) for each in Path("/proc").iterdir() if each.name.isdecimal() and text in read_command(each.name)]


def get_parent(pid):
    """Return a process's parent, or 0 once it is gone."""
    try:
        return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])
    except OSError:
        return 0


def list_descendants(pid):
    children = [each for each in find_processes("") if get_parent(each) == pid]
    return [each for child in children for each in (child, *list_descendants(child))]


def descriptors() -> int:
    return len(os.listdir("/proc/self/fd"))  # noqa: PTH208
