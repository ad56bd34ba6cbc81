PACKAGES.test-fabric := $(PACKAGES.test) util-linux

.PHONY: test-fabric

test-fabric: setup ## run the collective benchmark and the counters on shaped links in network namespaces
	unshare --net $$([ "$$(id -u)" = 0 ] || echo --map-root-user) $(PYTEST) tests/system/fabric $(ARGS)
