"""The connector's imports from vLLM, and its adaptations to vLLM's releases.

Most modules serve the feature of the same name. Start with these:

- ``check`` looks up at start-up what the core uses. ``needs`` declares that, with the prefixes in ``names``.
- ``api`` imports the connector API. The other modules can be imported without vLLM.
- ``caches`` reads KV cache groups, which are spec classes up to 0.34 and manager configurations from 0.35 on. It also chooses
  between a block-major and a layer-major cache.
- ``checksums`` reads and suppresses the checksums of ``enable_kv_checksum``.
- ``polling`` stops an engine from spinning while it only waits for KV.
- ``postponing`` keeps a request waiting even if it may not load external KV.
- ``requests`` reads and changes requests and steps.
- ``runtime`` finds a rank's worker, process groups and address, and wraps the methods that change weights and adapters.
- ``siblings`` recognizes other connectors that hand off.
- ``shutdown`` keeps SIGTERM from each of vLLM's processes while routers need the instance.
- ``types`` names vLLM's objects in annotations.
"""
