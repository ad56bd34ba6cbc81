PACKAGES.test-links := $(PACKAGES.test) util-linux
PACKAGES.bench-links := $(PACKAGES.test-rdma)

.PHONY: test-links bench-links

test-links: setup ## plant 20 link faults in network namespaces, and report their detection and the effect of steering
	unshare --net $$([ "$$(id -u)" = 0 ] || echo --map-root-user) $(PYTEST) tests/system/links --capture=no $(ARGS)

bench-links: setup ## measure how soon a lossy, slow or dead soft-RoCE port is named; ARGS='--healthy-minutes 20' counts false incidents
	.venv/bin/python -m tests.system.links.roce.bench $(ARGS)
