"""Writes the files in /proc, /sys and /dev that describe a host's memory and GPUs."""

GIB = 1 << 30


def make_host(root, total=1024, available=None, num_gpus=8, num_visible=0, limit=None, unit=GIB, huge=0, free_huge=0, shared=0):
    sizes = {"MemTotal": total, "MemAvailable": available or total - huge - shared, "Hugetlb": huge, "Shmem": shared}
    lines = [f"{name}: {size * unit >> 10} kB" for name, size in sizes.items()]
    lines += ["Hugepagesize: 2048 kB", f"HugePages_Free: {free_huge * unit >> 21}"]
    files = {"proc/meminfo": "\n".join(lines)}
    files |= {f"sys/bus/pci/drivers/nvidia/0000:0{gpu}:00.0": "" for gpu in range(num_gpus)}
    files |= {f"dev/nvidia{gpu}": "" for gpu in (*range(num_visible), "ctl")}
    files |= {"proc/self/cgroup": "0::/", "sys/fs/cgroup/memory.max": str(limit * unit) if limit else "max"}
    files |= {"sys/fs/cgroup/memory.current": "0", "sys/fs/cgroup/memory.stat": ""}
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    return root
