# Every target installs what it needs. `make help` lists the everyday targets, and `make help-all` all of them.

# The Python of .venv. It comes from conda-forge if PATH lacks it.
PYTHON_VERSION := $(file <.python-version)
CONDA_PYTHON := .tools/python-$(PYTHON_VERSION)/bin/python
PYTHON ?= $(shell python$(PYTHON_VERSION) -c 'import ensurepip, sys; print(sys.executable)' 2>/dev/null || echo $(CONDA_PYTHON))
PYTHON_IDENTITY := import sys; print(sys.version_info[:2], sys.base_prefix)
# The Python of the engines' environments. Like their images, those have an older one: SGLang has wheels for 3.11 to 3.13.
ENGINE_PYTHON ?= /usr/bin/python3
# This index has small CPU builds of torch; PyPI's Linux builds include several GB of CUDA libraries.
# If it is unreachable or empty (`make setup TORCH_INDEX=`), pip uses its configured index.
TORCH_INDEX ?= https://download.pytorch.org/whl/cpu
# install or skip.
SYSTEM_PACKAGES ?= install
# Most installed modules are never imported, so compiling bytecode on first use is faster.
INSTALL_FLAGS ?= --no-compile
ARGS ?=
ENGINE ?=
# The number of pytest processes. 0 runs the tests serially.
JOBS ?= auto
SEEDS ?= 200
MINUTES ?= 10
# The newest vLLM with a wheel for CPUs. It is the fastest, so it serves the targets that test something other than the connector.
CPU_VLLM := 0.32.0
# Any release from 0.31.0 on, or `latest`.
VLLM := $(if $(filter test-controllers test-deploy test-loadgen chaos,$(MAKECMDGOALS)),$(CPU_VLLM),0.36.0)
ifeq ($(VLLM),latest)
override VLLM := $(or $(shell python3 -m pip index versions vllm 2>/dev/null | sed -n 's/^vllm (\(.*\))$$/\1/p'),\
	$(error pip cannot find the newest vLLM; name a release instead, such as VLLM=0.36.0))
endif

# Tests start hundreds of interpreters, and without the bytecode cache each would recompile its imports.
unexport PYTHONDONTWRITEBYTECODE

# scripts/install-tool links programs here.
export PATH := $(CURDIR)/.tools/bin:$(PATH)

VENV := .venv
BIN := $(VENV)/bin
# These files mark the steps of the setup. INSTALLED is enough to serve requests, and READY adds the development tools.
BUILD_TOOLS := $(VENV)/.build-tools
DEPENDENCIES := $(VENV)/.dependencies
INSTALLED := $(VENV)/.installed
READY := $(VENV)/.ready
DEMO_MODEL := $(VENV)/.demo-model
CORE := $(VENV)/.core
# make/engines.mk has the rules for these.
ENGINE_VENV := .venv-engine
ENGINE_READY := $(ENGINE_VENV)/.ready
ENGINE_CORE := $(ENGINE_VENV)/.core
ENGINE_PACKAGES := $(ENGINE_VENV)/.packages
PROTO_VENV := .venv-proto
PROTO_READY := $(PROTO_VENV)/.ready
VLLM_VENV := .venv-vllm-$(VLLM)
# In each new process, NumPy's OpenBLAS would start a thread per core that spins for a while.
PYTEST := env OPENBLAS_NUM_THREADS=1 $(BIN)/python -m pytest -q --require-passed $(if $(SEED),--randomly-seed=$(SEED) --hypothesis-seed=$(SEED))
PARALLEL := --numprocesses=$(JOBS) --dist=loadgroup
USES_VLLM := $(filter vllm vLLM VLLM,$(ENGINE))

# Debian packages by target. They are collected for all goals at once, so that a user without root gets a single command to run.
PACKAGES := ca-certificates g++ libibverbs-dev libxxhash-dev python3 python3-dev python3-pyverbs python3-venv
PACKAGES.test := iproute2 procps redis-server
PACKAGES.test-slow := $(PACKAGES.test)
PACKAGES.test-ci = $(PACKAGES.test-slow)
PACKAGES.test-rdma := $(PACKAGES.test) perftest rdma-core
PACKAGES.setup-vllm := libnuma1
PACKAGES.test-vllm := $(PACKAGES.test) $(PACKAGES.setup-vllm)
PACKAGES.test-vllm-cpu := $(PACKAGES.test-vllm)
PACKAGES.demo := $(if $(USES_VLLM),$(PACKAGES.setup-vllm))
PACKAGES.chaos := $(PACKAGES.demo)
PACKAGES.system-packages := $(PACKAGES.test-slow) $(PACKAGES.test-rdma) $(PACKAGES.test-vllm)

# In these functions $(1) is a virtual environment.
pip-install = $(1)/bin/python -m pip --disable-pip-version-check install --quiet $(INSTALL_FLAGS)
site-packages = $$($(1)/bin/python -c 'import sysconfig; print(sysconfig.get_path("purelib"))')
define install-torch
@if [ -n '$(TORCH_INDEX)' ] && $(1)/bin/python -c 'import sys, urllib.request; urllib.request.urlopen(sys.argv[1] + "/torch/", timeout=10)' '$(TORCH_INDEX)' 2>/dev/null; \
then echo "Installing $(2) from $(TORCH_INDEX)"; $(pip-install) --no-deps --index-url '$(TORCH_INDEX)' "$(2)"; \
else echo "Installing $(2) from pip's default index"; $(pip-install) --no-deps "$(2)"; fi
endef
# Makes the targets that follow it side by side, so that downloads overlap with compiling.
CONCURRENTLY := --jobs=3 --silent --no-print-directory SYSTEM_PACKAGES=skip
INSTALL_KVFERRY = $(call pip-install,$(VENV)) --constraint constraints.txt --no-build-isolation

.DELETE_ON_ERROR:
.PHONY: help help-all demo bench setup system-packages test test-slow test-ci test-rdma sim sim-handoff chaos \
	pressure sanitize lint imports format docs docs-check proto proto-check clean

# Prints the heading $(1), and then each target with a description whose name matches the regular expression $(2) but not $(3).
list-targets = echo '$(1)'; sed -nE '/^($(3)):/d; s/^($(2)):.*\#\# (.*)/  make \1\t\2/p' $(MAKEFILE_LIST) | sort | expand -t 28; echo
HELP_EVERYDAY := demo|test|lint|format|docs|clean
HELP_SUITES := test-[a-z0-9-]+|sanitize[a-z-]*
HELP_GENERATORS := sim[a-z-]*|chaos|pressure|fuzz
HELP_BENCHMARKS := bench[a-z-]*
HELP_GROUPED := $(HELP_EVERYDAY)|$(HELP_SUITES)|$(HELP_GENERATORS)|$(HELP_BENCHMARKS)

help:
	@$(call list-targets,Everyday targets:,$(HELP_EVERYDAY))
	@echo '`make help-all` lists every target, and CONTRIBUTING.md says which to run for a change.'

help-all:
	@$(call list-targets,Everyday targets:,$(HELP_EVERYDAY))
	@$(call list-targets,Other test suites (see tests/README.md):,$(HELP_SUITES))
	@$(call list-targets,Simulation and fault injection:,$(HELP_GENERATORS))
	@$(call list-targets,Benchmarks:,$(HELP_BENCHMARKS))
	@$(call list-targets,Building and checking:,[a-z0-9-]+,$(HELP_GROUPED))

demo: system-packages ## serve requests through a local prefill/decode cluster; ENGINE=vllm uses real vLLM
	@$(MAKE) $(CONCURRENTLY) $(CORE) $(INSTALLED) $(if $(findstring --model,$(ARGS))$(KVFERRY_MODEL),,$(DEMO_MODEL)) \
		$(if $(USES_VLLM),$(VLLM_VENV)/bin/kvferry)
ifdef USES_VLLM
	$(VLLM_VENV)/bin/python -m kvferry.cli demo --engine vllm $(ARGS)
else
	$(BIN)/kvferry demo $(if $(ENGINE),--engine $(ENGINE)) $(ARGS)
endif

bench: setup ## run benchmarks; ARGS goes to `kvferry bench`
	$(BIN)/kvferry bench $(ARGS)

setup: system-packages ## create .venv with all dependencies and build the native core
	@$(MAKE) $(CONCURRENTLY) $(CORE) $(READY)

system-packages: ## install the Debian packages for all targets; each target also installs its own
ifeq ($(SYSTEM_PACKAGES),install)
	@scripts/install-system-packages $(sort $(PACKAGES) $(foreach goal,$(MAKECMDGOALS),$(PACKAGES.$(goal))))
else ifneq ($(SYSTEM_PACKAGES),skip)
	$(error SYSTEM_PACKAGES must be install or skip, got '$(SYSTEM_PACKAGES)')
endif

test: setup ## run the quick test suite; ARGS goes to pytest
	$(PYTEST) $(PARALLEL) --suite=quick --max-examples=30 $(ARGS)

test-slow: setup ## run the tests that `make test` leaves out
	$(PYTEST) $(PARALLEL) --suite=slow $(ARGS)

test-ci: setup ## run CI's part of `make test-slow`, without the extended tests and with fewer simulated clusters
	$(PYTEST) $(PARALLEL) --suite=slow -m 'not extended' --ignore=tests/rdma --simulated-clusters=25 $(ARGS)

test-rdma: setup ## run the tests that need an RDMA device; fails if there is none
	$(PYTEST) tests/rdma $(ARGS)

sim: setup ## simulate clusters with SEEDS (200) new seeds; SEED=n replays one with its trace
	$(BIN)/python -m tests.sim $(if $(SEED),--seed $(SEED),--seeds $(SEEDS)) $(ARGS)

sim-handoff: setup ## simulate the hand-off engine with SEEDS (200) new seeds; SEED=n replays one with its trace
	$(BIN)/python -m tests.sim.handoff $(if $(SEED),--seed $(SEED),--seeds $(SEEDS)) $(ARGS)

chaos: $(if $(USES_VLLM),setup-vllm,setup) ## inject faults into a real cluster under load for MINUTES (10); SEED=n replays a run; ENGINE=vllm uses real vLLM
	$(BIN)/python -m tests.system.e2e.chaos --minutes=$(MINUTES) $(if $(SEED),--seed=$(SEED)) \
		$(if $(USES_VLLM),--vllm-python='$(abspath $(VLLM_VENV))/bin/python') $(ARGS)

pressure: setup ## check an oversubscribed block pool for MINUTES (10); SEED=n replays a run
	$(BIN)/python -m tests.system.pressure --minutes=$(MINUTES) $(if $(SEED),--seed=$(SEED)) $(ARGS)

sanitize: setup ## test the native core under ASan, UBSan and TSan
	PYTHON=$(BIN)/python tests/native/sanitizers/run address,undefined
	PYTHON=$(BIN)/python tests/native/sanitizers/run thread

lint: setup proto-check docs-check imports ## check style, types, import contracts, generated files and Markdown links
	$(BIN)/ruff check
	$(BIN)/ruff format --check
	$(BIN)/mypy

# import-linter ignores directories without __init__.py. proto/ has none on purpose, so the linter reads a copy that has one.
imports: setup ## check the import contracts
	rm -rf build/imports
	mkdir -p build/imports
	tar --create --dereference --exclude=node_modules kvferry | tar --extract --directory=build/imports
	touch build/imports/kvferry/proto/__init__.py
	cd build/imports && '$(abspath $(BIN))/lint-imports' --no-logo --no-cache '$(CURDIR)/pyproject.toml'

format: setup ## format the code and apply automatic lint fixes
	$(BIN)/ruff check --fix
	$(BIN)/ruff format

docs: setup ## regenerate the reference pages in docs/ and the README's figures
	$(BIN)/python docs/generate.py
	$(BIN)/python docs/headline.py

docs-check: setup ## check Markdown links and that the reference pages and the README's figures are up to date
	$(BIN)/python scripts/check_links.py
	$(BIN)/python docs/generate.py --check
	$(BIN)/python docs/headline.py --check

proto: $(PROTO_READY) ## regenerate the Python modules from proto/*.proto
	$(PROTO_VENV)/bin/python proto/generate.py

proto-check: $(PROTO_READY) ## check that the generated protobuf modules are up to date
	$(PROTO_VENV)/bin/python proto/generate.py --check

include $(wildcard make/*.mk)

clean: ## remove the virtual environments, build output and caches
	rm -rf $(VENV) .venv-* .tools */native/_core.*.so build dist *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache
	find . -name __pycache__ -prune -exec rm -rf {} +

$(BUILD_TOOLS): pyproject.toml constraints.txt .python-version Makefile | system-packages
	@[ '$(PYTHON)' != $(CONDA_PYTHON) ] || scripts/install-tool --no-links python=$(PYTHON_VERSION)
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 14) and "make needs Python 3.14 or newer. Select one with make PYTHON=...")'
	@$(PYTHON) -c 'import ensurepip' 2>/dev/null || { echo '$(PYTHON) cannot create virtual environments. Install its venv package, such as python3-venv.' >&2; exit 1; }
	@$(BIN)/python -m pip --version >/dev/null 2>&1 && [ "$$($(BIN)/python -c '$(PYTHON_IDENTITY)')" = "$$($(PYTHON) -c '$(PYTHON_IDENTITY)')" ] \
	|| { echo 'Creating $(VENV)'; $(PYTHON) -m venv --clear $(VENV); }
	$(call pip-install,$(VENV)) --constraint constraints.txt --upgrade nanobind pip setuptools
	@touch $@

# pip installs a project's dependencies only after it has built the project, so they are listed for it here.
$(DEPENDENCIES): $(BUILD_TOOLS)
	$(call install-torch,$(VENV),$$(grep '^torch==' constraints.txt))
	@echo 'Installing the dependencies of the router and the reference engine'
	@$(BIN)/python scripts/list_requirements.py router worker >$@.txt
	$(call pip-install,$(VENV)) --constraint constraints.txt --requirement $@.txt
	@touch $@

$(INSTALLED): $(DEPENDENCIES) | $(CORE)
	@echo 'Installing kvferry'
	$(INSTALL_KVFERRY) --no-deps --editable .
	@touch $@

$(READY): $(INSTALLED)
	@echo 'Installing the development tools'
	$(INSTALL_KVFERRY) --editable '.[router,worker,redis,object,dev]'
	@touch $@

# This only saves the demo time, and the demo explains any failure. Without the import, each engine would compile the same bytecode.
$(DEMO_MODEL): $(DEPENDENCIES)
	@echo "Fetching the demo's model"
	@$(BIN)/python -c 'from kvferry import config; from kvferry.workers import models; models.resolve_model(config.UpConfig().model)' 2>/dev/null & \
	$(BIN)/python -c 'from transformers import LlamaForCausalLM' 2>/dev/null; wait
	@touch $@

# The build is incremental.
$(CORE): $(BUILD_TOOLS) setup.py $(wildcard kvferry/native/*.[ch]pp kvferry/native/*/*.[ch]pp)
	$(BIN)/python setup.py --quiet build_ext --inplace
	@touch $@

# This file changes when .venv is recreated for another interpreter, which the packages that are installed beside it must follow.
$(VENV)/pyvenv.cfg: | $(BUILD_TOOLS) ;

$(PROTO_READY): proto/requirements.txt | $(BUILD_TOOLS)
	@$(PROTO_VENV)/bin/python -m pip --version >/dev/null 2>&1 || $(BIN)/python -m venv --clear $(PROTO_VENV)
	$(call pip-install,$(PROTO_VENV)) --requirement proto/requirements.txt
	@touch $@
