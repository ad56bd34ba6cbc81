ROUTER_TESTS ?= tests/unit/router $(wildcard tests/integration/test_router_*.py)
ROUTER_RUNS := $(addprefix test-router-,native native-tls python python-tls)
$(foreach run,test-router $(ROUTER_RUNS),$(eval PACKAGES.$(run) := $(PACKAGES.test)))

.PHONY: test-router $(ROUTER_RUNS)

test-router: $(ROUTER_RUNS) ## run the router's tests over the native and the Python relay, without and with TLS

$(ROUTER_RUNS): setup
	$(if $(findstring python,$@),KVFERRY_NATIVE=off KVFERRY_REQUIRE_CORE=,KVFERRY_REQUIRE_CORE=1) \
		$(PYTEST) $(PARALLEL) $(if $(findstring tls,$@),--router-tls) $(ROUTER_TESTS) $(ARGS)
