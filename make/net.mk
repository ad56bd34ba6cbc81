PACKAGES.test-net := $(PACKAGES.test) util-linux

.PHONY: test-net

# The tests build their network inside a new namespace, so they leave the host's alone. Other users need user namespaces.
test-net: setup ## run a secured cluster in network namespaces, with bad credentials, rotation and partitions
	unshare --net $$([ "$$(id -u)" = 0 ] || echo --map-root-user) $(PYTEST) tests/system/net $(ARGS)
