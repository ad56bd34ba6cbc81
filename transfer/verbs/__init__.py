"""RDMA set-up through libibverbs: device discovery, port and GID selection, memory registration and queue pairs.

``device`` lists ports from sysfs. ``selection``, ``gid`` and ``port_choice`` select among them, and ``connection`` opens devices
and connects queue pairs. ``adapters`` keeps regions registered on every open device, and ``dmabuf_region`` makes one region of
many dma-bufs. ``registration`` pins memory without the GIL. ``binding`` loads pyverbs on demand, so this package imports on hosts
without it, and ``providers`` names a missing driver library. The native core posts the work requests that carry KV data.
"""
