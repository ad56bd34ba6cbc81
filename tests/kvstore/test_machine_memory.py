"""The limits that cgroups and user namespaces put on a store."""

import resource
import subprocess
import sys

import pytest

from kvferry.kvstore.auto_sizes import size_store
from kvferry.kvstore.machine_memory import available_memory, free_huge_pages, read_huge_page_limits
from tests.kvstore.modelled_hosts import GIB, make_host

MOUNT = "cgroup2 /sys/fs/cgroup cgroup2 rw,nosuid,nsdelegate,memory_recursiveprot{} 0 0\n"


@pytest.mark.parametrize(("limit", "high", "expected"), [(None, 8 * GIB, 8), (16, 8 * GIB, 8), (4, 8 * GIB, 4), (16, "max", 16)])
def test_store_stays_below_the_usage_at_which_its_cgroup_is_throttled(tmp_path, limit, high, expected):
    root = make_host(tmp_path, num_gpus=1, limit=limit)
    (root / "sys/fs/cgroup/memory.high").write_text(f"{high}\n")
    assert available_memory(root).size == expected * GIB
    assert size_store(1, root=root).nbytes == expected * GIB // 2


@pytest.mark.parametrize(("option", "usable", "limits"), [("", 64, []), (",memory_hugetlb_accounting", 8, [8 * GIB])])
def test_huge_pages_count_against_a_cgroup_only_if_it_accounts_for_them(tmp_path, option, usable, limits):
    root = make_host(tmp_path, limit=8, huge=64, free_huge=64)
    (root / "proc/self/mounts").write_text(MOUNT.format(option))
    pages = free_huge_pages(root)
    assert pages.free * pages.page_bytes == usable * GIB
    assert [each.free for each in read_huge_page_limits(root)] == limits


def test_capability_in_a_user_namespace_does_not_lift_the_memlock_limit():
    within = ["prlimit", f"--memlock={resource.getpagesize()}", "unshare", "--map-root-user"]
    if subprocess.run([*within, "true"], capture_output=True, check=False).returncode:
        pytest.skip("user namespaces are not allowed")
    program = "from kvferry.kvstore.machine_memory import count_lockable_bytes; print(count_lockable_bytes())"
    assert int(subprocess.check_output([*within, sys.executable, "-c", program])) == resource.getpagesize()
