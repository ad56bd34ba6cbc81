ROUTER_TESTS ?= tests/router
ROUTER_RUNS := $(addprefix test-router-,plain tls)
$(foreach run,test-router sim-streams sanitize-router $(ROUTER_RUNS),$(eval PACKAGES.$(run) := $(PACKAGES.test)))

.PHONY: test-router $(ROUTER_RUNS) sim-streams sanitize-router

test-router: $(ROUTER_RUNS) ## run the router's tests without TLS, over the native relay, and with TLS, over the Python relay

$(ROUTER_RUNS): setup
	$(PYTEST) $(PARALLEL) $(if $(findstring tls,$@),--router-tls) $(ROUTER_TESTS) $(ARGS)

sim-streams: setup ## relay SEEDS (200) new random streams per route and relay, and check them with a standard parser; SEED=n starts at n
	KVFERRY_TEST_STREAM_SEEDS=$(SEEDS) $(PYTEST) $(PARALLEL) --timeout=0 $(if $(SEED),,--randomly-seed=$(shell date +%s)) \
		tests/router/backends/proxy/test_stream_generator.py $(ARGS)

sanitize-router: setup ## run a router under ASan whose HTTP and HTTPS clients leave at every stage; DISCONNECTS (300) of each
	$(if $(DISCONNECTS),KVFERRY_TEST_DISCONNECTS=$(DISCONNECTS)) PYTHON=$(BIN)/python tests/native/sanitizers/run address \
		$(if $(DISCONNECTS),--timeout=0) tests/router/api/test_disconnects.py $(ARGS)
