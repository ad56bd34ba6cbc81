"""The ``staged`` path: transfer accelerator memory through a ring of pinned host buffers.

- ``pages`` is the entry point. It accepts jobs, submits their parts to a transport and reports completions.
- ``parts`` splits a job into slot-sized parts, and ``slots`` assigns them to ring slots. Both are pure.
- ``device`` copies between device and ring with torch on a dedicated stream, and ``pinned`` pins the ring.
- ``dmabuf`` exports an allocation for transports that can access device memory without staging.

torch is imported only when a device is used.
"""
