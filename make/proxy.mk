# The slow suite puts a real nginx in front of the router, and the tests of vLLM compare the router with it.
PACKAGES.test-slow += nginx
PACKAGES.test-vllm += nginx
PACKAGES.bench-pool += nginx
PACKAGES.bench-sessions += nginx
PACKAGES.system-packages += nginx
