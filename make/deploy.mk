# The interpreter that a wheel is built and tested for.
WHEEL_PYTHON ?= $(BIN)/python
DEPLOY_TOOLS := kubernetes-helm=4.2.0 kubernetes-server=1.34.3 etcd=3.4.16

PACKAGES.test-chart := $(PACKAGES.test) libcap2-bin
PACKAGES.test-deploy := $(PACKAGES.test-chart) $(PACKAGES.setup-vllm)
PACKAGES.system-packages += $(PACKAGES.test-deploy)

.PHONY: wheel test-wheel test-chart test-deploy test-objects

wheel: setup ## build a wheel in dist/; WHEEL_PYTHON=python3.12 builds the one for Python 3.12 and newer
	scripts/build-wheel $(WHEEL_PYTHON)

test-wheel: setup ## build a wheel, install it outside the checkout and serve a request
	KVFERRY_TEST_PYTHON='$(WHEEL_PYTHON)' $(PYTEST) tests/wheel $(ARGS)

test-chart: setup ## install the Helm chart into a local kube-apiserver; as root, also run its pods without engines
	scripts/install-tool $(DEPLOY_TOOLS)
	$(PYTEST) tests/deploy/test_chart.py tests/deploy/test_pods.py -k 'not serve' $(ARGS)

test-deploy: setup-vllm ## test-chart, and serve requests with the commands of the chart and the compose files; needs root
	@[ "$$(id -u)" = 0 ] || { echo 'make test-deploy needs root, to create namespaces and change users.' >&2; exit 1; }
	scripts/install-tool $(DEPLOY_TOOLS) docker-compose=5.5.1
	KVFERRY_VLLM_PYTHON='$(abspath $(VLLM_VENV))/bin/python' $(PYTEST) tests/deploy/test_chart.py \
		tests/deploy/test_pods.py tests/deploy/test_containers.py tests/deploy/test_compose.py $(ARGS)

test-objects: setup ## test the object tier against SeaweedFS
	scripts/install-tool seaweedfs=4.18
	$(PYTEST) tests/deploy/test_seaweedfs.py $(ARGS)
