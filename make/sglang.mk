# The version in tests/sglang/requirements.txt.
PINNED_SGLANG := 1.0.1
# Any release from that one on, or `latest`. It gets the pinned release's dependencies, because its own need a GPU.
SGLANG := $(PINNED_SGLANG)
ifeq ($(SGLANG),latest)
override SGLANG := $(or $(shell python3 -m pip index versions sglang 2>/dev/null | sed -n 's/^sglang (\(.*\))$$/\1/p'),\
	$(error pip cannot find the newest SGLang; name a release instead, such as SGLANG=$(PINNED_SGLANG)))
endif
SGLANG_VENV := .venv-sglang-$(SGLANG)
SGLANG_RUN := KVFERRY_SGLANG_PYTHON='$(abspath $(SGLANG_VENV))/bin/python' tests/sglang/run

# Mooncake links against libcurl and libnuma. HiCache compiles an extension that includes OpenSSL's headers.
PACKAGES.setup-sglang := curl iproute2 libnuma1 libssl-dev
PACKAGES.test-sglang := $(PACKAGES.setup-sglang) chromium-headless-shell
PACKAGES.test-cuda-sglang := $(PACKAGES.setup-sglang)
PACKAGES.sim-sglang := $(PACKAGES.setup-sglang)
PACKAGES.bench-sglang := $(PACKAGES.setup-sglang)
PACKAGES.test-deploy-sglang := $(PACKAGES.setup-sglang) $(PACKAGES.test-chart)
PACKAGES.system-packages += $(PACKAGES.setup-sglang)

.PHONY: setup-sglang test-sglang test-deploy-sglang sim-sglang bench-sglang

setup-sglang: setup $(SGLANG_VENV)/.linked ## install SGLang for the CPU into its own environment

test-sglang: setup-sglang ## run the tests against real SGLang, in a private network namespace; SGLANG=latest tries the newest release
	$(SGLANG_RUN) $(PYTEST) --timeout=900 tests/sglang $(ARGS)

test-deploy-sglang: setup-sglang ## serve requests with the chart's SGLang pods; needs root
	scripts/install-tool $(DEPLOY_TOOLS)
	$(SGLANG_RUN) $(PYTEST) tests/system/deploy/test_sglang_pods.py $(ARGS)

sim-sglang: setup-sglang ## simulate hand-offs under SGLang's schedulers with SEEDS (200) new seeds; SEED=n replays one with its trace
	$(SGLANG_RUN) $(BIN)/python -m tests.sglang sim $(if $(SEED),--seed $(SEED),--seeds $(SEEDS)) $(ARGS)

.PHONY: bench-audit-sglang
bench-audit-sglang: setup-sglang ## measure how long an audit of 100,000 tokens delays the steps of an SGLang scheduler
	$(SGLANG_RUN) $(BIN)/python -m tests.sglang bench-audit

.PHONY: bench-agents-sglang
bench-agents-sglang: setup-sglang ## play agent sessions on plain SGLang servers, beside SGLang's router with Mooncake's store
	$(SGLANG_RUN) $(BIN)/python -m tests.sglang.bench.bench_agents $(ARGS)

# The namespace has no network, so the default model is downloaded first.
bench-sglang: setup-sglang ## run `kvferry bench sglang` on the CPU, in a private network namespace
	$(if $(findstring --model,$(ARGS)),,$(BIN)/python -c 'from kvferry import config; from kvferry.workers import models; models.resolve_model(config.UpConfig().model)')
	$(SGLANG_RUN) $(BIN)/python -m tests.sglang bench sglang $(ARGS)

$(SGLANG_VENV)/.ready: tests/sglang/requirements.txt $(ENGINE_READY)
	@echo 'Creating $(SGLANG_VENV) (a few minutes, 1.8 GB)'
	$(create-engine-venv)
	$(call install-torch,$(SGLANG_VENV),$(ENGINE_TORCH))
	$(call pip-install,$(SGLANG_VENV)) --no-deps --requirement $<
ifneq ($(SGLANG),$(PINNED_SGLANG))
	$(call pip-install,$(SGLANG_VENV)) --no-deps sglang==$(SGLANG)
endif
	@touch $@

# SGLang finds the plugin through the entry point in the package's metadata.
$(SGLANG_VENV)/.linked: $(SGLANG_VENV)/.ready $(ENGINE_CORE) pyproject.toml
	@site=$(call site-packages,$(SGLANG_VENV)); rm -rf "$${site:?}"/kvferry-*.dist-info; \
	$(BIN)/python setup.py --quiet dist_info --output-dir "$$site" && echo '$(CURDIR)' >"$$site/kvferry.pth"
	@touch $@
