"""RDMA set-up through libibverbs: device discovery, port and GID selection, memory registration and queue pairs.

Read ``adapters`` first. An *adapter* is an open device for one port, and a *rail* is one queue pair of a link. A ``Way`` is a
rail's local end: its adapter, source GID and memory registrations.

``device`` lists ports from sysfs. ``selection``, ``gid`` and ``port_choice`` select among them, and ``connection`` opens devices
and connects queue pairs. ``adapters`` keeps regions registered on every open device, and ``dmabuf_region`` makes one region of
many dma-bufs. ``registration`` pins memory without the GIL. ``binding`` loads pyverbs or ``libibverbs`` on demand, so this
package imports on any host, and ``providers`` names a missing driver library. The native core posts the requests that carry KV.

``watcher`` follows the host's ports through ``events``, and ``routes`` finds out which of them reach a peer.
"""
