# The project's one-command tasks. `make run` and `make test` do all their own set-up.
# The first suitable Python, if possible one with the headers that compiling the server needs. The
# distribution's comes first, because it is optimized: the server needs a fifth more processor time
# with one that pyenv has compiled.
PYTHONS := /usr/bin/python3 python3 python3.11 python3.12 python3.13 python3.14
SUITABLE := import ensurepip, sys, sysconfig; assert sys.version_info >= (3, 11)
HEADERS := open(sysconfig.get_path("include") + "/Python.h")
PYTHON ?= $(shell for check in '$(SUITABLE); $(HEADERS)' '$(SUITABLE)'; do for python in $(PYTHONS); do \
	$$python -c "$$check" 2> /dev/null && echo $$python && exit; done; done; echo python3)
VENV := .venv
PY := $(VENV)/bin/python
STAMP := $(VENV)/.installed
PACKAGES := -c constraints.txt --config-settings editable_mode=compat -e '.[test,dev]'
# Some machines set it, and every process would compile all its modules anew.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: run cluster tools test quick processes alone check lock compile bench bench-kubernetes chaos differential takeover sim fuzz proto image manifests clean

# uv takes a tenth of pip's time, but doesn't read pip's configuration: if it fails, pip is tried.
$(STAMP): pyproject.toml constraints.txt
	@$(PYTHON) -c '$(SUITABLE)' 2> /dev/null || tests/install-packages python3-venv
	test -x $(VENV)/bin/pip || $(PYTHON) -m venv $(VENV)
	$(PY) -m pip install --quiet --disable-pip-version-check -c constraints.txt uv
	$(VENV)/bin/uv pip install --quiet --compile-bytecode --python $(PY) $(PACKAGES) \
	  || $(PY) -m pip install --quiet --disable-pip-version-check $(PACKAGES)
	touch $@

run: $(STAMP)
	$(PY) manage.py serve

# Three members on this machine and the console over them: MEMBERS=5 for five.
cluster: $(STAMP)
	$(PY) manage.py serve --members $(or $(MEMBERS),3)

# Tests that start no process, in about two minutes. ARGS="-n 0 -k lease tests/raft" selects, as in pytest;
# COVERAGE=1 lists the lines that none of them runs.
quick: $(STAMP)
	$(PY) $(if $(COVERAGE),-m slipcover) -m pytest -n 2 --dist worksteal -m "not processes" $(ARGS)

# Everything: tests that start processes mostly wait, so four run at once; those that measure or break
# whole clusters run alone. If this machine can compile the server's busiest modules, both use them.
test: quick processes alone

# The programs that tests run: system packages, with root or sudo, and real etcds and Kubernetes in
# the user's cache directory. Tests that still lack one are skipped, and fail if CI is set.
tools: $(STAMP)
	@tests/install-packages $$(awk '!/^#/ { print $$1 }' tests/system-packages.txt)
	$(PY) -m tests.support

processes: tools
	-$(PY) -m kvserver.tools.compile --quick
	KEYDECK_COMPILED=servers $(PY) -m pytest -n 4 --dist loadfile --no-loadscope-reorder -m "processes and not alone"

alone: tools
	-$(PY) -m kvserver.tools.compile --quick
	KEYDECK_COMPILED=1 $(PY) -m pytest -m alone tests/bench tests/e2e/chaos

check: $(STAMP)
	$(VENV)/bin/ruff format --check .
	$(VENV)/bin/ruff check .
	$(VENV)/bin/mypy
	PYTHONPATH=. $(VENV)/bin/lint-imports --no-logo

# Newest versions that pyproject.toml allows, written to constraints.txt.
lock: $(STAMP)
	$(VENV)/bin/uv pip compile --quiet --upgrade --all-extras --universal --python-version 3.11 \
	  --no-emit-index-url --no-annotate --custom-compile-command 'make lock' pyproject.toml -o constraints.txt

# Compiles the server's busiest modules; `make run` does it in the background.
compile: $(STAMP)
	$(PY) -m kvserver.tools.compile

bench: compile
	$(PY) -m bench $(if $(QUICK),--quick) $(if $(CLUSTER),--cluster $(CLUSTER)) $(ARGS)

# kube-apiserver over Keydeck and etcd: ARGS="--objects 10000"
bench-kubernetes: compile
	$(PY) -m bench.kubernetes $(ARGS)

# Real processes broken under load, round after round: MINUTES=10 MEMBERS=3 SEED=… MIXED=1 NETNS=1
chaos: $(STAMP)
	$(PY) -m tests.support.chaos $(if $(MINUTES),--minutes $(MINUTES)) $(if $(MEMBERS),--members $(MEMBERS)) \
		$(if $(SEED),--seed $(SEED)) $(if $(MIXED),--mixed) $(if $(NETNS),--netns) $(ARGS)

# Clusters of etcd 3.4 to 3.7 replaced by Keydeck and back: MINUTES=10 with new seeds; SEED=n replays one.
takeover: $(STAMP)
	$(PY) -m tests.support.takeover $(if $(MINUTES),--minutes $(MINUTES)) $(if $(SEED),--seed $(SEED))

# Odd requests for a cluster of etcd and Keydeck, whose members must stay equal: MINUTES=5 SEED=… ETCD=3.5
differential: $(STAMP)
	$(PY) -m tests.support.differential $(if $(MINUTES),--minutes $(MINUTES)) $(if $(SEED),--seed $(SEED)) \
		$(if $(ETCD),--etcd $(ETCD))

# SEED=n replays one run; HOURS=1, MINUTES=5 or RUNS=100 hunt over fresh seeds until one fails (GO_ON=1:
# and beyond), JOBS=2 on two cores. COMPILED=1 compiles the server's busiest modules and runs them.
sim: $(STAMP) $(if $(COMPILED),compile)
	KEYDECK_COMPILED=$(if $(COMPILED),1,0) $(PY) -m tests.support.sim $(if $(SEED),--seed $(SEED)) $(if $(SECONDS),--seconds $(SECONDS)) \
	  $(if $(HOURS),--minutes $$(($(HOURS) * 60))) $(if $(MINUTES),--minutes $(MINUTES)) \
	  $(if $(RUNS),--runs $(RUNS)) $(if $(FIRST),--first $(FIRST)) $(if $(JOBS),--jobs $(JOBS)) \
	  $(if $(GO_ON),--go-on)

# Odd input for everything that reads foreign bytes: MINUTES=5 SEED=… TARGET=peers,wal; INPUT=file replays
# a failure. On platforms for which atheris has no wheel, inputs are random instead of guided by coverage.
fuzz: $(STAMP)
	-$(PY) -m pip install --quiet --disable-pip-version-check --only-binary :all: -c constraints.txt atheris
	$(PY) -m tests.fuzz $(if $(MINUTES),--minutes $(MINUTES)) $(if $(SEED),--seed $(SEED)) \
	  $(if $(TARGET),--target $(TARGET)) $(if $(INPUT),--input $(INPUT))

proto: $(STAMP)
	$(PY) -m grpc_tools.protoc -I. --python_out=. --pyi_out=. kvserver/proto/*.proto
	$(PY) -m grpc_tools.protoc -I. --grpc_python_out=. $(foreach f,rpc lock election health changes clients,kvserver/proto/$(f).proto)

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

# An image with everything, by buildah or docker: IMAGE=registry/keydeck:1 names it.
BUILDER := $(shell command -v buildah || command -v docker)
image:
	$(BUILDER) build $(if $(findstring buildah,$(BUILDER)),--format docker --ignorefile deploy/image/Dockerfile.dockerignore) \
	  $(ARGS) --file deploy/image/Dockerfile --tag $(or $(IMAGE),keydeck:0.1.0) .

# What `kubectl apply -f` takes, written from the Helm chart.
HELM ?= helm
manifests:
	$(HELM) template keydeck deploy/chart --namespace keydeck --include-crds > deploy/manifests/operator.yaml
	$(HELM) template keydeck deploy/chart --namespace keydeck --set operator.enabled=false \
	  --set cluster.enabled=true,cluster.certificate=keydeck-tls > deploy/manifests/cluster.yaml
	$(HELM) template keydeck deploy/chart --namespace keydeck --set operator.enabled=false \
	  --set console.enabled=true,console.endpoints=https://keydeck:2379,console.clientCertificate=keydeck-tls > deploy/manifests/console.yaml

clean:
	rm -rf $(VENV) build dist *.egg-info
