# The project's one-command tasks. They install Python packages into .venv, and name system packages
# that are missing. ARGS is passed on to a target's main command.
# The first suitable Python, if possible one with the headers that compiling the server needs. The
# distribution's comes first, because it is optimized: the server needs a fifth more processor time
# with one that pyenv has compiled.
PYTHONS := /usr/bin/python3 python3 python3.11 python3.12 python3.13 python3.14 python3.15
SUITABLE := import ensurepip, sys, sysconfig; assert sys.version_info >= (3, 11)
HEADERS := open(sysconfig.get_path("include") + "/Python.h")
PYTHON ?= $(shell for check in '$(SUITABLE); $(HEADERS)' '$(SUITABLE)'; do for python in $(PYTHONS); do \
	$$python -c "$$check" 2> /dev/null && echo $$python && exit; done; done; echo python3)
VENV := .venv
PY := $(VENV)/bin/python
STAMP := $(VENV)/.installed
EXTRAS := test,dev,docs,compile,operator,postgres,tracing
RUN_STAMP := $(VENV)/.installed-to-run
VERSION := $(shell sed -n 's/^__version__ = "\(.*\)"/\1/p' kvserver/__init__.py)
BIOME := $(PY) -m tests.support.programs.biome
# Some machines set it, and every process would compile all its modules anew.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: help run cluster test test-newest-python installation test-integration test-system check docs reference format lock \
  compile bench bench-console bench-kubernetes chaos robustness soak differential takeover sim fuzz proto image dist manifests screenshots clean

help: ## List the targets; their options are described in the Makefile
	@awk -F ':.* ## ' '/^[a-z-]+:.* ## / { printf "make %-18s %s\n", $$1, $$2 }' Makefile

# Installs the checkout with the extras $(1). uv takes a tenth of pip's time, but doesn't read pip's
# configuration: if it fails, pip is tried.
PACKAGES = -c constraints.txt --config-settings editable_mode=compat -e '.[$(1)]'
define INSTALL
@$(PYTHON) -c '$(SUITABLE)' 2> /dev/null \
  || { echo "Keydeck needs Python 3.11 or newer with its module venv. On Debian, install: python3-venv"; exit 1; }
@test -x $(VENV)/bin/pip || $(PYTHON) -m venv $(VENV)
@$(PY) -m pip install --quiet --disable-pip-version-check -c constraints.txt uv
@$(VENV)/bin/uv pip install --quiet --compile-bytecode --python $(PY) $(PACKAGES) \
  || $(PY) -m pip install --quiet --disable-pip-version-check $(PACKAGES)
@touch $(RUN_STAMP) $@
endef

$(RUN_STAMP): pyproject.toml constraints.txt
	@echo "Installing the Python packages that Keydeck needs into $(VENV). This takes about a minute, once."
	$(call INSTALL,compile)
	@echo "Installed. If gcc and Python's headers are present, the server is compiled in the background"
	@echo "while it runs. That takes a few minutes and makes it faster from its next start on."

$(STAMP): pyproject.toml constraints.txt
	@echo "Installing the Python packages for tests and development into $(VENV). This takes about a minute, once."
	$(call INSTALL,$(EXTRAS))

run: $(RUN_STAMP) ## Start a member and the console, and print the address and the initial password
	@$(PY) manage.py serve $(ARGS)

cluster: $(RUN_STAMP) ## The same with three members (MEMBERS=5 for five)
	@$(PY) manage.py serve --members $(or $(MEMBERS),3) $(ARGS)

# See tests/README.md. ARGS="-k lease tests/raft" selects, as in pytest, and ARGS="-n 0"
# runs in one process. Many tests wait for servers, so there are more processes than a small machine has cores.
PYTEST = $(PY) $(if $(COVERAGE),-m slipcover) -m pytest --dist=loadfile --no-loadscope-reorder
# These tiers start Keydeck's programs from a compiled wheel of the checkout, or from WHEEL=file.
PREPARE = KEYDECK_WHEEL="$(abspath $(WHEEL))" $(PY) -m tests.support
INSTALLED = KEYDECK_WHEEL="$(abspath $(WHEEL))" KEYDECK_PROGRAMS="$(CURDIR)/build/installation/bin"

# COVERAGE=1 lists the lines that no test runs. The members' logs don't fit into a /tmp in memory.
test: export TMPDIR := $(or $(TMPDIR),/var/tmp)
test: $(STAMP) ## Run the quick tests, which need only Python
	$(if $(ARGS),,@$(PY) -m tests.support.room)
	$(PYTEST) -n 3 $(ARGS)

# Downloads that Python from conda-forge. TARGETS="test test-integration" runs both tiers.
test-newest-python: $(STAMP) ## Run `make test` with the newest supported Python
	python=$$($(PY) -c 'from tests.support.programs import tools; print(tools.newest_python())') \
	  && $(MAKE) --no-print-directory $(or $(TARGETS),test) PYTHON="$$python" VENV=build/newest-python

# What the integration tier needs: etcd, other programs, and build/installation.
installation: $(STAMP)
	$(PREPARE) integration

test-integration: installation ## Run the slower tests, also with etcd, Chromium and compiled programs
	$(INSTALLED) $(PYTEST) -n 4 --tier=integration $(ARGS)

# PARTS="release chaos" chooses among the parts in tests/support/tiers.py. Those in ALONE need the
# whole machine.
PARTS = $(shell $(PY) -c 'from tests.support.tiers import PARTS; print(*PARTS)')
ALONE := kubernetes chaos first-year on-call bench
test-system: $(STAMP) ## Run the remaining tests, as root on a disposable machine
	$(PREPARE) system
	@failed=; $(foreach part,$(PARTS),echo "System tier: $(part)"; \
	  $(INSTALLED) $(PYTEST) -n $(if $(filter $(part),$(ALONE)),0,3) --tier=$(part) $(ARGS) || failed="$$failed $(part)";) \
	  test -z "$$failed" || { echo "These parts failed:$$failed"; exit 1; }

# ARGS names the files for ruff, as in `make format`.
MYPY_CACHE := .mypy_cache
check: $(STAMP) ## Check formatting, lint, types, imports and the documentation
	$(VENV)/bin/ruff format --check $(or $(ARGS),.)
	$(VENV)/bin/ruff check $(or $(ARGS),.)
	$(BIOME) format
	$(VENV)/bin/mypy --platform linux --cache-dir $(MYPY_CACHE)/linux
	$(VENV)/bin/mypy --platform darwin --cache-dir $(MYPY_CACHE)/darwin
	PYTHONPATH=. $(VENV)/bin/lint-imports --no-logo
	$(VENV)/bin/deptry kvserver console
	@$(MAKE) --no-print-directory docs ARGS=

reference: $(STAMP) ## Generate docs/reference from the code's help texts
	$(PY) -m docs.generate

# Always a full build, because Sphinx doesn't know which code the reference is generated from.
docs: $(STAMP) ## Build the documentation site
	$(PY) -m sphinx --quiet --fail-on-warning --fresh-env --conf-dir docs $(ARGS) . build/site
	@echo "Open $(CURDIR)/build/site/docs/index.html"

# Needs root.
screenshots: $(STAMP) ## Take the screenshots of the README, the tutorial and the console's guide
	KEYDECK_COMPILED=0 $(PY) -m tests.docs.screenshots $(ARGS)

format: $(STAMP) ## Format Python, CSS and JavaScript
	$(VENV)/bin/ruff format $(or $(ARGS),.)
	$(BIOME) format --write

lock: $(STAMP) ## Update the pinned versions in constraints.txt
	$(VENV)/bin/uv pip compile --quiet --upgrade --all-extras --universal --python-version 3.11 \
	  --no-emit-index-url --no-annotate --custom-compile-command 'make lock' $(ARGS) pyproject.toml -o constraints.txt

# `make run` does this in the background.
compile: $(RUN_STAMP) ## Compile the server's busiest modules
	$(PY) -m kvserver.tools.compile $(if $(filter compile,$(MAKECMDGOALS)),$(ARGS))

# Takes about 45 minutes, and needs strace. For example, ARGS="--only tls --rounds 3"
bench: $(STAMP) compile ## Compare Keydeck's speed with etcd's
	$(PY) -m bench $(ARGS)

# Takes about 30 minutes. For example, ARGS="--only etcd --seconds 2"
bench-console: $(STAMP) compile ## Measure how long each page of the console delays another client's puts
	$(PY) -m bench.console_pages $(ARGS)

# For example, ARGS="--objects 10000"
bench-kubernetes: $(STAMP) compile ## Compare them as the storage of kube-apiserver
	$(PY) -m bench.kubernetes $(ARGS)

# Options: MINUTES=10 MEMBERS=3 SEED=… MIXED=1 NETNS=1
chaos: $(STAMP) ## Inject faults into real processes under load
	$(PY) -m tests.support.chaos $(if $(MINUTES),--minutes $(MINUTES)) $(if $(MEMBERS),--members $(MEMBERS)) \
		$(if $(SEED),--seed $(SEED)) $(if $(MIXED),--mixed) $(if $(NETNS),--netns) $(ARGS)

# Options: RUNS=20 (histories); RESUME=1 continues a run that was stopped. The results are in
# build/robustness.
robustness: $(STAMP) compile ## Let etcd's robustness suite judge clusters of three members
	$(PY) -m tests.support.robustness $(if $(RUNS),--runs $(RUNS)) $(if $(RESUME),--resume) $(ARGS)

# Options: MINUTES=60 RATE=20 (transactions a second) TMPDIR=… (for 3 GB of data);
# ARGS="-- --election-timeout=5000" gives flags to the members. The results are in build/soak.
soak: $(STAMP) compile ## Look for growth in a cluster, its console and a backup under an hour of load
	$(PY) -m tests.support.soak $(if $(MINUTES),--minutes $(MINUTES)) $(if $(RATE),--rate $(RATE)) $(ARGS)

# MINUTES=10 runs new seeds; SEED=n replays one.
takeover: $(STAMP) ## Replace the members of etcd clusters by Keydeck, and back
	$(PY) -m tests.support.takeover $(if $(MINUTES),--minutes $(MINUTES)) $(if $(SEED),--seed $(SEED)) $(ARGS)

# Options: MINUTES=5 SEED=… ETCD=3.5
differential: $(STAMP) ## Compare etcd and Keydeck members under unusual requests
	$(PY) -m tests.support.differential $(if $(MINUTES),--minutes $(MINUTES)) $(if $(SEED),--seed $(SEED)) \
		$(if $(ETCD),--etcd $(ETCD)) $(ARGS)

# SEED=n replays one run. HOURS=1, MINUTES=5 or RUNS=100 runs new seeds until one fails (GO_ON=1
# continues), JOBS=2 on two cores. COMPILED=1 compiles the server's busiest modules and runs them.
# PROFILE is basic, damage, shapes or full (the default).
sim: $(STAMP) $(if $(COMPILED),compile) ## Run simulated clusters with random faults
	KEYDECK_COMPILED=$(if $(COMPILED),1,0) $(PY) -m tests.support.sim $(if $(SEED),--seed $(SEED)) $(if $(SECONDS),--seconds $(SECONDS)) \
	  $(if $(HOURS),--minutes $$(($(HOURS) * 60))) $(if $(MINUTES),--minutes $(MINUTES)) \
	  $(if $(RUNS),--runs $(RUNS)) $(if $(FIRST),--first $(FIRST)) $(if $(JOBS),--jobs $(JOBS)) \
	  $(if $(GO_ON),--go-on) $(if $(PROFILE),--profile $(PROFILE)) $(ARGS)

# Options: MINUTES=5 SEED=… TARGET=peers,wal; INPUT=file replays
# a failure. On platforms for which atheris has no wheel, inputs are random instead of guided by coverage.
fuzz: $(STAMP) ## Fuzz the parsers of requests, peer messages and files
	-$(PY) -m pip install --quiet --disable-pip-version-check --only-binary :all: -c constraints.txt atheris
	$(PY) -m tests.fuzz $(if $(MINUTES),--minutes $(MINUTES)) $(if $(SEED),--seed $(SEED)) \
	  $(if $(TARGET),--target $(TARGET)) $(if $(INPUT),--input $(INPUT)) $(ARGS)

# Of the compiler's modules only the imports and the descriptor are kept: see kvserver/proto/pool.py.
proto: $(STAMP) ## Generate the Python code for the .proto files
	$(PY) -m grpc_tools.protoc -I. --python_out=. --pyi_out=. $(ARGS) kvserver/proto/*.proto
	sed -i -n -e '1i# Generated by `make proto`. Do not edit.\nfrom kvserver.proto.pool import load' \
	  -e '/^from kvserver/p' -e 's/^DESCRIPTOR = [^(]*().AddSerializedFile(/load(globals(), /p' kvserver/proto/*_pb2.py

# The console's code editor in one file. Its makers publish modules only; needs npm.
CODEMIRROR := @codemirror/state@6.7.6 @codemirror/view@6.44.3 @codemirror/commands@6.11.2 \
   @codemirror/language@6.13.1 @codemirror/lang-json@6.0.2 @codemirror/lang-yaml@6.1.3 \
   @codemirror/legacy-modes@6.5.5 @codemirror/search@6.7.3 @codemirror/lint@6.9.8 @lezer/highlight@1.2.5
static/vendor/codemirror.js: static/vendor/codemirror.exports.js Makefile
	npm install --silent --no-save --prefix build/codemirror $(CODEMIRROR) esbuild@0.28.2
	cp $< build/codemirror/exports.js
	build/codemirror/node_modules/.bin/esbuild build/codemirror/exports.js --bundle --minify --format=iife \
	  --global-name=CodeMirror --legal-comments=none --banner:js="/* CodeMirror 6, MIT license, https://codemirror.net */" \
	  --outfile=$@

# Needs buildah or docker. IMAGE=registry/keydeck:1 names the image.
BUILDER := $(shell command -v buildah || command -v docker)
image: ## Build the container image
	$(or $(BUILDER),$(error Install buildah or docker)) build $(if $(findstring buildah,$(BUILDER)),--format docker --ignorefile deploy/image/Dockerfile.dockerignore) \
	  $(ARGS) --file deploy/image/Dockerfile --tag $(or $(IMAGE),keydeck:$(VERSION)) .

# See RELEASING.md. QUICK=1 compiles without optimization, for tests; ARGS goes to buildah.
RELEASE := dist/keydeck-$(VERSION)
BUILD := $(VENV)/bin/uv build --quiet --python $(PY) --build-constraints constraints.txt --no-create-gitignore
dist: $(STAMP) ## Build a release in dist/: sdist, wheels, image, chart, manifests and checksums
	@$(PY) -c 'import sys; sys.version_info[:2] == (3, 11) or sys.exit("The image needs a wheel for Python 3.11. Run: make clean dist PYTHON=python3.11")'
	@command -v buildah > /dev/null && $(PY) -c 'from kvserver.tools.compile import can_compile; assert can_compile()' 2> /dev/null \
	  || { echo "A release needs buildah, a C compiler and Python's headers. On Debian, install: buildah gcc libc6-dev python3-dev"; exit 1; }
	rm -rf dist build/wheel *.egg-info
	$(BUILD) --sdist
	KEYDECK_COMPILED=0 $(BUILD) --wheel $(RELEASE).tar.gz --out-dir dist
	$(BUILD) --wheel deploy/client --out-dir dist
	@echo "Compiling the server. This takes a few minutes."
	KEYDECK_COMPILED=$(if $(QUICK),quick,1) $(BUILD) --wheel $(RELEASE).tar.gz --out-dir build/wheel
	PATH="$(abspath $(VENV))/bin:$$PATH" auditwheel repair --wheel-dir dist build/wheel/*.whl
	$(MAKE) image BUILDER=buildah IMAGE=keydeck:$(VERSION) \
	  ARGS="$(ARGS) --build-arg=KEYDECK_COMPILED=0 --build-arg=PACKAGE=$$(echo dist/*linux*.whl)"
	buildah push --quiet keydeck:$(VERSION) docker-archive:$(RELEASE)-image.tar:keydeck:$(VERSION)
	programs=$$($(PY) -c 'from tests.support.programs import tools; print(tools.kubernetes_programs())') \
	  && "$$programs/helm" package deploy/chart --destination dist \
	  && $(MAKE) manifests HELM="$$programs/helm" ARGS=
	cd dist && sha256sum keydeck* > SHA256SUMS

HELM ?= helm
MANIFESTS ?= dist
RENDER = { echo '\# Generated by `make manifests`. Needs the namespace keydeck and your image: see docs/guides/kubernetes.md.'; \
  $(HELM) template keydeck deploy/chart --namespace keydeck $(2) $(ARGS); } > $(MANIFESTS)/keydeck-$(1).yaml
manifests: ## Write the chart's output to dist/, for installations without Helm
	mkdir -p $(MANIFESTS)
	$(call RENDER,operator,--include-crds)
	$(call RENDER,console,--set operator.enabled=false --set console.enabled=true --set console.etcdCluster=config)

clean: ## Remove the virtual environment and build results
	rm -rf $(VENV) build dist *.egg-info deploy/client/*.egg-info
