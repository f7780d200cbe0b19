# Requires only git, make, and Python 3.14 or newer with its venv module. Everything is installed into
# .venv, and nothing outside this directory. `make help` lists the targets.
# Those for CI and maintainers are in tools/maintainers.mk.
# Both files must work with the GNU make 3.81 and the BSD tools of macOS.

ifeq ($(OS),Windows_NT)
$(error On Windows, run make inside WSL, because only the shardkv client works natively)
endif

# tools/create_venv.py picks the fastest suitable Python when it creates an environment; any Python 3 can
# run it. To choose yourself: make clean && make PYTHON=/path/to/python
PYTHON ?=
ANY_PYTHON = $(firstword $(shell command -v python3 || command -v python3.14 || command -v python3.15) $(PYTHON))
INSTALL_PYTHON = $(if $(filter Darwin,$(shell uname)),with Homebrew: brew install python@3.14,install Python 3.14 or newer)
CREATE_VENV = $(or $(ANY_PYTHON),$(error Python 3 was not found; $(INSTALL_PYTHON))) tools/create_venv.py
VENV := .venv
BIN := $(VENV)/bin
STAMP := $(VENV)/.installed
DEV_STAMP := $(VENV)/.installed-dev
# Time limits for whole commands, in seconds, because pytest-timeout cannot interrupt a stuck event loop.
# An interrupted pytest still reports its failures. macOS has no `timeout`, so the limits apply there only
# with Homebrew's coreutils.
TIMEOUT_PROGRAM := $(notdir $(shell command -v timeout || command -v gtimeout))
INTERRUPT_AFTER = $(if $(TIMEOUT_PROGRAM),$(TIMEOUT_PROGRAM) --signal=INT --kill-after=60 $(1))
TERMINATE_AFTER = $(if $(TIMEOUT_PROGRAM),$(TIMEOUT_PROGRAM) --kill-after=10 $(1))
TEST_SECONDS_MAX ?= 2400
DEMO_SECONDS_MAX ?= 3600
PYTEST_ARGS ?=
JOBS ?= 2
# What to install: the checkout itself, or in the release check the path of its wheel.
PACKAGE := --editable .
PIP_INSTALL := $(BIN)/python -m pip install --quiet --disable-pip-version-check

# Every pip started from here obeys constraints.txt. Only environment variables reach pip's isolated
# build environments; newer versions of pip read the second one there. The value is a URL because pip
# splits it at spaces.
SPACE := $(subst ,, )
HASH := \#
export PIP_CONSTRAINT := file://$(subst $(SPACE),%20,$(subst $(HASH),%23,$(subst %,%25,$(CURDIR))))/constraints.txt
export PIP_BUILD_CONSTRAINT := $(PIP_CONSTRAINT)

.PHONY: all build dev install-tools demo dev-cluster stop-cluster docker-build docker-run test lint fmt \
	simulate docs docs-serve bench clean help
.DEFAULT_GOAL := all

all: $(STAMP)  ## install shardkv into .venv
	@echo
	@echo 'Installed into $(VENV). To add `shardkv` to the PATH of this shell, run:'
	@echo
	@echo '    export PATH="$(CURDIR)/$(BIN):$$PATH"'
	@echo
	@echo 'Then: shardkv up --data ./data      (and, in another terminal, shardkv put greeting hello)'
	@echo 'Or:   make demo | make test | make help'

build: all  ## install, and link ./build/shardkv to the command
	@mkdir -p build && ln -sfn ../$(BIN)/shardkv build/shardkv

$(VENV)/pyvenv.cfg:
	@$(CREATE_VENV) --python '$(PYTHON)' $(VENV)

# The stamp is written last, so an interrupted installation is repeated. pip writes no bytecode for an
# editable installation; without it, every start with PYTHONDONTWRITEBYTECODE set would compile the sources.
$(STAMP): pyproject.toml constraints.txt | $(VENV)/pyvenv.cfg
	@echo "installing shardkv and its dependencies into $(VENV); this takes about 30 seconds"
	$(PIP_INSTALL) $(PACKAGE)'[fast,labs]'
	@$(BIN)/python -m compileall -q raft labrpc shardctrler shardkv
	@touch $@

dev: $(DEV_STAMP)  ## also install the test and lint tools; `make test` does this automatically

$(DEV_STAMP): $(STAMP)
	@echo 'installing the test and lint tools; this takes about a minute'
	$(PIP_INSTALL) $(PACKAGE)'[fast,dev]'
	@touch $@

install-tools: dev  ## alias for `dev`

demo: $(STAMP)  ## run six nodes under kill -9 while storing real files, then verify the data
	$(call TERMINATE_AFTER,$(DEMO_SECONDS_MAX)) $(BIN)/shardkv demo

# Runs `shardkv up` in the background. It stops its nodes when it receives SIGTERM.
DEV_DATA ?= data
DEV := $(VENV)/dev-cluster
dev-cluster: $(STAMP)  ## start a three-node cluster in the background, with its data in ./data
	@! kill -0 $$(cat $(DEV).pid 2>/dev/null) 2>/dev/null || { echo 'the cluster is already running; stop it with: make stop-cluster' >&2; exit 1; }
	@test ! -e $(DEV_DATA)/node.yaml || { echo '$(DEV_DATA) holds a single node, such as `shardkv server` creates. Move it away, or run: make dev-cluster DEV_DATA=$(DEV_DATA)-cluster' >&2; exit 1; }
	@echo 'starting nodes in ./$(DEV_DATA) ...'
	@$(BIN)/shardkv up --data $(DEV_DATA) > $(DEV).log 2>&1 & up=$$!; echo $$up > $(DEV).pid; \
	until grep -q '^ready' $(DEV).log; do \
		kill -0 $$up 2>/dev/null || { cat $(DEV).log >&2; rm $(DEV).pid; exit 1; }; sleep 0.2; done; cat $(DEV).log

stop-cluster:  ## stop the cluster that `make dev-cluster` started; keeps ./data
	@up=$$(cat $(DEV).pid 2>/dev/null) && kill $$up 2>/dev/null || { echo 'no cluster is running'; exit 0; }; \
	while kill -0 $$up 2>/dev/null; do sleep 0.1; done; rm $(DEV).pid; echo stopped

IMAGE := shardkv:$(shell sed -n 's|^version = "\(.*\)"|\1|p' pyproject.toml)
docker-build:  ## build the node image (needs Docker)
	docker build --file deploy/Dockerfile --tag $(IMAGE) .

docker-run: docker-build  ## start a cluster of three containers; stop it with `docker compose down`
	docker compose up --detach --wait
	docker compose exec kv-0 shardkv status

# The tests of a file run on one worker, so that tests of real processes can share a cluster.
# tests/conftest.py assigns the files. Every worker collects all tests, so each one adds CPU time.
test: $(DEV_STAMP)  ## run the ordinary tests (2 to 9 minutes); options: PYTEST_ARGS=tests/raft JOBS=2
	$(call INTERRUPT_AFTER,$(TEST_SECONDS_MAX)) $(BIN)/pytest -q -n $(JOBS) --dist loadfile $(PYTEST_ARGS)

lint: $(DEV_STAMP)  ## run ruff, mypy and the import rules without changing any file
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy --strict
	$(BIN)/pytest -q -m '' tests/test_architecture.py

SEEDS ?= 1..200

simulate: $(STAMP)  ## run a simulator campaign; options: SEEDS=1..200 JOBS=2
	$(BIN)/python -m simulator --seeds $(SEEDS) --jobs $(JOBS)

fmt: $(DEV_STAMP)  ## fix lint errors and format the sources with ruff
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .

$(VENV)/.docs: $(STAMP)
	$(PIP_INSTALL) $(PACKAGE)'[docs]'
	@touch $@

docs: $(VENV)/.docs  ## build the documentation site into build/docs; a broken link is an error
	$(BIN)/python -m docs.site_source
	$(BIN)/zensical build --config-file build/mkdocs.yml --clean --strict

docs-serve: docs  ## build the documentation site and serve it at http://127.0.0.1:8000
	$(BIN)/python -m http.server --bind 127.0.0.1 --directory build/docs 8000

# Options for `python -m bench`, such as BENCH='--rows p32 --rounds 2'; BENCH=--help lists them.
# With options, `python -m bench.matrix` is not run.
BENCH ?=

# The etcd binary to compare with. docs/performance.md explains how to get a newer one than the system's.
BENCH_ETCD ?= etcd

# The pins also apply to the etcd client that the benchmark installs, so both clients use the same grpcio.
bench: $(DEV_STAMP)  ## compare with etcd, sqlite3, PostgreSQL and Redis, and regenerate docs/performance.md (90 minutes)
	BENCH_ETCD='$(BENCH_ETCD)' $(BIN)/python -m bench $(BENCH)
	$(if $(BENCH),,BENCH_ETCD='$(BENCH_ETCD)' $(BIN)/python -m bench.matrix --publish)

clean:  ## remove build artifacts; keeps ./data
	rm -rf web/node_modules web/e2e/output
	rm -rf $(VENV) build dist labs-pages *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

help:  ## list the targets
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | awk -F ':.*## ' '{ printf "%-15s %s\n", $$1, $$2 }'

include tools/maintainers.mk
