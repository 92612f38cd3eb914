# The two commands that a fresh machine needs are `make demo` and `make test`; each makes its own environment first.
# Needed before: Python 3.14 with pip, and a package index that pip can reach.

.DEFAULT_GOAL := help
.DELETE_ON_ERROR:
.PHONY: always help venv demo docs dashboard dashboard-types check lint check-types check-dashboard sim soak chaos golden fuzz format bench clean
.PHONY: ci record test test-quick test-integration test-dashboard test-frameworks test-namespaces test-gpus test-slow test-area known-area test-all test-deploy test-chaos
.PHONY: test-packages build-steps build-sim build-packages extras cuda deploy-tools network-tools chromium compiler stacks etcd slurm-tools kubernetes-tools container-tools cloud-tools

# TensorFlow has no build for a later Python, and neither has the pinned torch.
PYTHON_VERSION := $(shell cat .python-version)
PYTHON ?= python$(PYTHON_VERSION)
VENV ?= .venv
ARGS ?=
# cpu, cu126, cu130, rocm or the URL of an index. Without it, a torch that is there stays, and a new one is pip's default.
TORCH_BUILD ?=
# The build of torch that runs on hollow GPUs. On Linux, pip's default is a build for CUDA, and no other has a plain version.
CUDA_TORCH ?= torch===2.14.1
# Many tests wait, so three processes keep two cores busy.
JOBS ?= 3
# For ci: its limit, which counts from the start of make.
CI_MINUTES ?= 45
STARTED_AT := $(shell date +%s)
# For test-area: a name of tests/suite/areas.py, or a folder of tests.
AREA ?=
SEEDS ?= 200
MINUTES ?= 5
SCHEDULES ?= 20
# Where systemd runs, installing nginx would start it as a service: that is left to whoever owns the machine.
NETWORK_TOOLS := iproute2 nftables $(if $(wildcard /run/systemd/system),,nginx-light)
CONTAINER_TOOLS := aardvark-dns buildah catatonit curl iptables mmdebstrap netavark podman runc
CLOUD_TOOLS := terraform=1.15 tflint=0.62 $(addprefix terraform-provider-,aws=6.46 azurerm=4.74 google=7.33 random=3.9 tls=4.3)
# Without their own requirements: the environment has the others, and torchtitan asks for what only GPUs need.
SHARDING_PACKAGES := deepspeed==0.20.4 torchtitan==0.2.2 docstring_parser==0.18.0 einops==0.8.2 hjson==3.1.0 msgpack==1.2.4 pillow==13.1.0 py-cpuinfo==9.0.0 typeguard==4.8.0 tyro==1.0.17
OPTIMIZER_PACKAGES := apollo-torch==1.0.3 galore-torch==1.0 grokadamw==0.1.2 schedulefree==1.4.1 torch-optimi==0.3.3 torchao==0.18.0
BIN := $(VENV)/bin
STAMP := $(VENV)/.installed
FRAMEWORKS_STAMP := $(VENV)/.frameworks-installed
DOCS_STAMP := $(VENV)/.docs-installed
EXTRAS_STAMP := $(VENV)/extras/.installed
CUDA_STAMP := $(VENV)/cuda/.installed
SHARDING_STAMP := $(VENV)/sharding/.installed
OPTIMIZERS_STAMP := $(VENV)/optimizers/.installed
TOOLS_STAMP := $(VENV)/tools/.installed
ECS_STAMP := $(VENV)/ecs/node_modules/.package-lock.json
NPM_STAMP := dashboard/node_modules/.package-lock.json
FOR_INTEGRATION := $(FRAMEWORKS_STAMP) $(NPM_STAMP) network-tools chromium compiler stacks cuda
FOR_SLOW := $(FOR_INTEGRATION) $(SHARDING_STAMP) $(OPTIMIZERS_STAMP) etcd extras
NPM := npm --silent --prefix dashboard
BUILT_DASHBOARD := distroml/http/dashboard
BUILT_REPORT := distroml/cli/report/page/built
OWN_APISERVER := $(abspath $(VENV))/kubernetes/bin/kube-apiserver
# Tests, demo and chaos start hundreds of processes: without byte code each would compile the product again.
unexport PYTHONDONTWRITEBYTECODE

INSTALL := $(BIN)/python -m pip --disable-pip-version-check install --quiet --no-compile -c constraints.txt
# Some tests run as other users, who cannot follow a link in this user's home.
REAL_PYTHON := import os, sys; print(os.path.realpath(sys.executable))
SITE_PACKAGES := import sysconfig; print(sysconfig.get_path("purelib"))
PYTEST := $(BIN)/python -m pytest -n $(JOBS) --dist loadfile --no-loadscope-reorder --durations 10 --ignore tests/deployments --ignore tests/chaos/test_runs.py
APT_INSTALL := DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends

help: ## show the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / {printf "  make %-16s %s\n", $$1, $$2}' Makefile
	@echo
	@echo "  ARGS='...' is handed to demo, bench and pytest; PYTHON=... chooses the interpreter of the environment."

venv: $(STAMP) ## make the environment in .venv with all pinned packages; TORCH_BUILD=cpu, cu126, cu130, rocm or a URL chooses torch

demo: $(STAMP) ## three nodes train a model, lose a worker and their leader, and finish
	@$(BIN)/python -m distroml.demo $(ARGS)

docs: $(DOCS_STAMP) ## build the manual as a searchable site in build/docs; fails on a broken link
	@rm -rf build/docs
	@$(BIN)/python -m sphinx --quiet --fail-on-warning docs build/docs
	@echo "Open build/docs/index.html"

test: lint test-quick ## ruff, the tests in process and a few real recoveries; needs only Python

test-quick: $(STAMP) ## the same without ruff
	@$(PYTEST) --tier=quick --dist each --split --max-worker-restart 0 $(ARGS)

test-integration: $(FOR_INTEGRATION) ## one real case of each matrix, the longer tests in process, and the next four targets' tests
	@$(PYTEST) --tier=integration $(ARGS)

test-dashboard: $(FRAMEWORKS_STAMP) $(NPM_STAMP) chromium ## the pages, in Chromium
	@$(PYTEST) --tier=integration -m dashboard $(ARGS)

test-frameworks: $(FRAMEWORKS_STAMP) ## the tests with Transformers, Lightning and other frameworks
	@$(PYTEST) --tier=integration -m frameworks $(ARGS)

test-namespaces: $(FRAMEWORKS_STAMP) network-tools ## the tests with namespaces, mounts and other users; needs root
	@$(PYTEST) --tier=integration -m namespaces $(ARGS)

test-gpus: $(FRAMEWORKS_STAMP) compiler cuda ## the tests on hollow GPUs, with torch's CUDA build; ARGS=--tier=slow runs the other cases
	@$(PYTEST) --tier=integration tests/hollow $(ARGS)

test-slow: $(FOR_SLOW) ## the other cases with real processes, mutants and benchmarks
	@$(PYTEST) --tier=slow $(ARGS)

test-area: known-area $(FOR_SLOW) ## all tiers of one AREA, such as consensus, scripts or runtime/agent
	@$(if $(filter deployments%,$(AREA)),,$(PYTEST) --area='$(AREA)' $(ARGS))
	@$(if $(filter deploy deployments%,$(AREA)),$(MAKE) --no-print-directory test-deploy ARGS="--area='$(AREA)' $(ARGS)")

# A mistyped name is refused before minutes of installing.
known-area: $(STAMP)
	@$(BIN)/python -m pytest --area='$(AREA)' --markers >/dev/null

# `test` comes before the other packages are installed, which shows that it needs none of them. The deploy tests run in one of
# the JOBS processes, and the slow ones in the others. Chaos judges times, and has the machine to itself.
test-all: test ## everything, each test once
	@$(MAKE) --no-print-directory --jobs=2 stacks test-packages
	@$(MAKE) --no-print-directory --jobs=2 test-integration check-types check-dashboard
	@$(MAKE) --no-print-directory sim ARGS=
	@echo "The slow and the deploy tests run side by side; each prints its results when it has ended."
	@$(MAKE) --no-print-directory --jobs=2 --output-sync=target --keep-going test-slow test-deploy JOBS=$$(($(JOBS) > 1 ? $(JOBS) - 1 : 1))
	@$(MAKE) --no-print-directory test-chaos

# tests/ci makes the large targets only if the tests that it chooses need them.
ci: test ## what a build runs: test, check, sim, and then the tests that matter most, for CI_MINUTES in all
	@$(MAKE) --no-print-directory --jobs=2 build-steps build-sim
	@$(BIN)/python -m tests.ci run --started-at $(STARTED_AT) --minutes $(CI_MINUTES) --jobs $(JOBS) $(ARGS)

record: $(FRAMEWORKS_STAMP) ## add this machine's durations and passes to the record by which builds choose their tests
	@$(BIN)/python -m tests.ci record

# mypy reads the environment, so pip waits for it.
build-steps:
	@$(MAKE) --no-print-directory check-types check-dashboard
	@$(MAKE) --no-print-directory cuda build-packages
	@$(BIN)/python -m tests.ci gather

# Those steps mostly use one core. The simulator runs in virtual time, so it can take whatever they leave.
build-sim:
	@nice -n 19 $(MAKE) --no-print-directory sim ARGS=

build-packages:
	@$(MAKE) --silent --jobs=1 $(filter-out stacks extras cuda,$(FOR_SLOW))

# One after the other, since neither apt nor pip can run twice at a time. The stacks use neither, and are built meanwhile.
test-packages:
	@$(MAKE) --silent --jobs=1 $(filter-out stacks,$(FOR_SLOW))

test-deploy: $(FRAMEWORKS_STAMP) stacks deploy-tools ## the tests with containers, Kubernetes, Slurm, databases and trackers
	@$(BIN)/python -m pytest tests/deployments $(ARGS)

test-chaos: $(FRAMEWORKS_STAMP) network-tools ## known faults must be caught; then a minute of faults from a fixed seed, one from a new seed, silent faults, pools, distroml-run, and files
	@$(BIN)/python -m pytest tests/chaos/test_runs.py --capture=no $(ARGS)

check: lint check-types check-dashboard ## the next three targets

lint: $(STAMP) ## ruff's rules and format
	@$(BIN)/ruff check .
	@$(BIN)/ruff format --check .

check-types: $(STAMP) ## mypy, and the rules for imports
	@$(BIN)/mypy
	@$(BIN)/lint-imports

check-dashboard: dashboard-types ## the dashboard's lint, types and unit tests, and that its built files come from its sources
	@$(NPM) run lint
	@$(NPM) run typecheck
	@$(NPM) test
	@$(NPM) run build -- --logLevel warn --outDir .cache/built
	@$(NPM) run build -- --logLevel warn --mode report --outDir .cache/built-report
	@diff --recursive --brief dashboard/.cache/built $(BUILT_DASHBOARD) \
	  && diff --recursive --brief dashboard/.cache/built-report $(BUILT_REPORT) \
	  || { echo "$(BUILT_DASHBOARD) or $(BUILT_REPORT) is not what dashboard/ builds. Run 'make dashboard', and commit the result." >&2; exit 1; }

dashboard: $(NPM_STAMP) ## build dashboard/ into the package
	@$(NPM) run build -- --logLevel warn
	@$(NPM) run build -- --logLevel warn --mode report

dashboard-types: $(STAMP) $(NPM_STAMP) ## generate the dashboard's types from the OpenAPI document
	@mkdir -p dashboard/.cache
	@$(BIN)/python -m tests.dashboard.openapi > dashboard/.cache/openapi.json
	@$(NPM) run types

sim: $(STAMP) ## SEEDS random fault schedules on simulated clusters, in virtual time
	@$(BIN)/python -m tests.sim --seeds $(SEEDS) --jobs 2 $(ARGS)

soak: $(STAMP) ## SCHEDULES random faults on real nodes; ARGS='--seed S' plays from that seed on
	@$(BIN)/python -m tests.soak --schedules $(SCHEDULES) $(ARGS)

chaos: $(FRAMEWORKS_STAMP) network-tools ## real nodes under faults: ARGS='run --seed 7 --duration 120', 'soak --hours 2', 'mutants'
	@$(BIN)/python -m chaos $(or $(ARGS),run)

golden: $(STAMP) ## play the protocol scripts; ARGS=--rewrite writes what happens into them
	@$(BIN)/python -m tests.golden $(ARGS)

fuzz: $(STAMP) ## MINUTES of hostile bytes for all that decodes; guided by coverage with the extra 'fuzz'
	@$(BIN)/python -m tests.fuzz --minutes $(MINUTES) $(ARGS)

format: $(STAMP) $(NPM_STAMP) ## rewrite the sources in the project's format
	@$(BIN)/ruff check --fix .
	@$(BIN)/ruff format .
	@$(NPM) run format

bench: $(STAMP) ## run benchmarks, such as ARGS='spine --quick'
	@$(BIN)/python -m bench $(ARGS)

clean: ## remove what runs and tools left (the environment stays)
	@rm -rf dashboard/.cache .demo .fuzz chaos-runs .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache bench-results build *.egg-info
	@find distroml tests bench chaos docs examples -name __pycache__ -type d -prune -exec rm -rf {} + 2>/dev/null || true

# $(call apt-install,PACKAGES,TEST): as root with apt, installs the packages unless the test finds them.
define apt-install
@if [ "$$(id -u)" = 0 ] && command -v apt-get >/dev/null && ! { $(2); } >/dev/null; then \
  echo "Installing $(1) for tests ..."; \
  { $(APT_INSTALL) $(1) || { apt-get update -qq && $(APT_INSTALL) $(1); }; } >/dev/null 2>&1 \
  || echo "$(1) could not be installed: some tests cannot run." >&2; \
fi
endef

# $(call conda-install,FOLDER,PACKAGES,TEST): the same with micromamba, from conda-forge into a folder of the environment.
define conda-install
@if command -v micromamba >/dev/null && ! { $(3); }; then \
  echo "Installing $(2) for tests ..."; \
  micromamba create --quiet --yes --prefix "$(abspath $(VENV))/$(1)" --override-channels --channel conda-forge $(2) \
  || echo "$(2) could not be installed: some tests cannot run." >&2; \
fi
endef

# Makes the target's folder an environment that also has the packages of the first.
define layer-environment
@$(BIN)/python -m venv --without-pip $(@D)
@$(BIN)/python -c '$(SITE_PACKAGES)' > "$$($(@D)/bin/python -c '$(SITE_PACKAGES)')/base.pth"
endef

# Faults of the network and the tests with a proxy need these, and root; without them they are skipped, and chaos leaves them out.
network-tools:
	$(call apt-install,$(NETWORK_TOOLS),command -v ip && command -v tc && command -v nft && { command -v nginx || [ -d /run/systemd/system ]; })

# Without it the tests of the dashboard are skipped.
chromium:
	$(call apt-install,chromium,command -v chromium || command -v chromium-browser)

# For the stand-in for GPUs, and for hollow GPUs.
compiler:
	$(call apt-install,g++,command -v g++)

stacks: $(STAMP) ## build the environments with the oldest and the newest Python, torch and frameworks; needs micromamba
	@$(BIN)/python -m tests.stacks.environments

extras: $(EXTRAS_STAMP)

cuda: $(CUDA_STAMP)

# The peer of two benchmarks. As for nginx: where systemd runs, it would start as a service.
etcd:
	$(call apt-install,etcd-server,command -v etcd || [ -d /run/systemd/system ])

# As for nginx: where systemd runs, these would start as services.
deploy-tools: $(TOOLS_STAMP) $(ECS_STAMP) network-tools slurm-tools kubernetes-tools container-tools cloud-tools ## install the programs that test-deploy runs
ifeq ($(wildcard /run/systemd/system),)
	$(call apt-install,shellcheck,command -v shellcheck)
	$(call apt-install,postgresql,ls /usr/lib/postgresql/*/bin/initdb 2>&1)
	$(call apt-install,prometheus,command -v prometheus && command -v promtool)
	$(call apt-install,rsyslog-elasticsearch,dpkg -s rsyslog-elasticsearch 2>&1)
	$(call apt-install,openssh-server,test -x /usr/sbin/sshd)
	$(call apt-install,systemd,command -v systemd-analyze)
endif

# Slurm from a newer Debian, which is unpacked but not installed. The release trixie has 24.11, and forky has 26.05.
SLURM_RELEASE ?= trixie
slurm-tools: | $(STAMP)
	$(call apt-install,patchelf,command -v patchelf)
	@[ -e "$(VENV)/slurm/plugins" ] || $(BIN)/python -m tests.deployments.slurm.unpack $(SLURM_RELEASE) "$(VENV)/slurm" \
	  || echo "Slurm could not be unpacked: some tests cannot run." >&2

# Debian has no API server of Kubernetes. Without one, the operator is tested against a small stand-in.
kubernetes-tools: | $(STAMP)
	$(call conda-install,kubernetes,kubernetes-server=1.34 kubernetes-client=1.34 etcd=3.4,[ -n "$$KUBE_APISERVER" ] || [ -x "$(OWN_APISERVER)" ])

# Debian has no SeaweedFS, the S3 server of the compose file. Without it only the image is tested.
container-tools: | $(STAMP)
	$(call apt-install,$(CONTAINER_TOOLS),dpkg -s $(CONTAINER_TOOLS) 2>&1 || [ -d /run/systemd/system ])
	$(call conda-install,seaweedfs,seaweedfs=4.18,[ -x "$(VENV)/seaweedfs/bin/weed" ])

# Elastic's definitions of the fields of logs.
$(ECS_STAMP): | $(STAMP)
	@npm --loglevel=error --prefix $(VENV)/ecs install --ignore-scripts @elastic/ecs@9.4.0

# With these providers at hand, Terraform needs no registry.
cloud-tools: | $(STAMP)
	$(call conda-install,terraform,$(CLOUD_TOOLS),[ -x "$(VENV)/terraform/bin/terraform" ])

$(TOOLS_STAMP): tests/deployments/requirements.txt | $(STAMP)
	@echo "Installing the programs that tests/deployments runs into $(@D) ..."
	@$(BIN)/python -m venv --without-pip $(@D)
	@$(BIN)/python -m pip --disable-pip-version-check --python $(@D)/bin/python install --quiet --no-compile -r $<
	@touch $@

# torch goes first: it is most of the work, and the rest then cannot pull another build of it. pip would compile on one core, and
# the packages' own tests too. As under pip, a file that does not compile is no error: some are for newer Pythons.
$(STAMP): pyproject.toml constraints.txt $(if $(TORCH_BUILD),always)
	@command -v $(PYTHON) >/dev/null || { \
	  echo "There is no '$(PYTHON)' here. Install Python $(PYTHON_VERSION), or name it: make PYTHON=/path/to/python" >&2; exit 1; }
	@$(PYTHON) -c 'import sys; sys.exit(not sys.version.startswith("$(PYTHON_VERSION)."))' || { \
	  echo "The pinned packages need Python $(PYTHON_VERSION); '$(PYTHON)' is $$($(PYTHON) -V). Name another: make PYTHON=/path/to/python" >&2; exit 1; }
	@$(BIN)/python -m pip --version >/dev/null 2>&1 || { \
	  echo "Making $(VENV) with $$($(PYTHON) -V) ($$(command -v $(PYTHON))) ..."; \
	  "$$($(PYTHON) -c '$(REAL_PYTHON)')" -m venv $(VENV) >/dev/null 2>&1 || { \
	    echo "(no ensurepip here; trying the pip that is installed)"; \
	    $(PYTHON) -m venv --clear --without-pip $(VENV) \
	    && $(PYTHON) -m pip --disable-pip-version-check --python $(BIN)/python install --quiet pip; \
	  } || { \
	    echo "'$(PYTHON) -m venv' could not make an environment with pip." >&2; \
	    echo "Debian and Ubuntu: apt install python3-venv python3-pip. Elsewhere: install Python with ensurepip, or make PYTHON=..." >&2; \
	    exit 1; }; }
	@echo "Installing the pinned packages into $(VENV) (torch is the large one) ..."
	@rm -f $@
	@$(if $(TORCH_BUILD),$(BIN)/python -I distroml/deploy/torch_build.py '$(TORCH_BUILD)' constraints.txt,$(INSTALL) torch)
	@$(INSTALL) -e '.[data,digits,dev]'
	@$(BIN)/python -W ignore -m compileall -qq -j 0 -x '/tests?/' $(VENV)/lib distroml || true
	@touch $@

$(NPM_STAMP): dashboard/package-lock.json
	@command -v npm >/dev/null || { echo "Building and checking the dashboard needs Node.js 26 or newer, with npm." >&2; exit 1; }
	@echo "Installing the dashboard's packages into $(@D) ..."
	@npm --loglevel=error --prefix dashboard ci

$(DOCS_STAMP): $(STAMP)
	@echo "Installing Sphinx, which builds the manual ..."
	@$(INSTALL) -e '.[docs]'
	@touch $@

# Neither the demo nor the quick tests need these, or wait for them.
$(FRAMEWORKS_STAMP): $(STAMP) | $(DOCS_STAMP)
	@echo "Installing the frameworks whose scripts are tested (Transformers, Accelerate, Datasets, PEFT, TRL, Sentence Transformers, Lightning, Polars, h5py, LMDB) ..."
	@$(INSTALL) -e '.[frameworks]'
	@touch $@

$(SHARDING_STAMP): $(FRAMEWORKS_STAMP)
	@echo "Installing DeepSpeed and torchtitan for tests into $(@D) ..."
	@$(BIN)/python -m pip --disable-pip-version-check install --quiet --no-deps --upgrade --target $(@D) $(SHARDING_PACKAGES)
	@touch $@

$(OPTIMIZERS_STAMP): $(FRAMEWORKS_STAMP)
	@echo "Installing the optimizers that Transformers supports for tests into $(@D) ..."
	@$(BIN)/python -m pip --disable-pip-version-check install --quiet --no-deps --upgrade --target $(@D) $(OPTIMIZER_PACKAGES)
	@touch $@

# For hollow GPUs. All packages come from the first environment, and so does torch unless that has another build.
$(CUDA_STAMP): $(STAMP)
	@echo "Installing torch's CUDA build for tests into $(@D) ..."
	$(layer-environment)
	@$(@D)/bin/python -m pip --disable-pip-version-check install --quiet --no-compile --no-deps --ignore-installed -e .
	@$(@D)/bin/python -m pip --disable-pip-version-check install --quiet --no-compile $(CUDA_TORCH)
	@touch $@

# An environment of their own on top of the first, since TensorBoard and Transformers would import them in every test.
$(EXTRAS_STAMP): $(FRAMEWORKS_STAMP)
	@echo "Installing JAX and TensorFlow for tests into $(@D) ..."
	$(layer-environment)
	@$(subst $(BIN)/,$(@D)/bin/,$(INSTALL)) -e '.[jax,tensorflow]'
	@$(BIN)/python -W ignore -m compileall -qq -j 0 -x '/tests?/' $(@D)/lib || true
	@touch $@
