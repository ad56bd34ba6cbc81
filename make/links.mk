PACKAGES.test-links := $(PACKAGES.test) util-linux

.PHONY: test-links

test-links: setup ## plant 20 link faults in network namespaces, and report their detection and the effect of steering
	unshare --net $$([ "$$(id -u)" = 0 ] || echo --map-root-user) $(PYTEST) tests/links --capture=no $(ARGS)
