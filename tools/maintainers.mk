# Targets for CI and maintainers: the long checks, generated files, pinned dependencies and releases.
# The Makefile includes this file after it has defined the variables that both use.

.PHONY: release-check soak long-tools test-paused coverage config http-docs web proto constraints dist

release-check:  ## run every check of a release on the wheel of HEAD; SUITES='web depth' chooses some
	.ci/run release $(SUITES)

soak:  ## run all tests and the longest campaigns, which block nothing; SUITES=tests chooses some
	.ci/run soak $(SUITES)

long-tools: $(VENV)/.long $(VENV)/.minio $(VENV)/.proto $(VENV)/.docs  ## install what the long tests need

$(VENV)/.long: $(DEV_STAMP)
	$(PIP_INSTALL) --no-compile $(PACKAGE)'[s3]' --group long-tests
	@touch $@

# The tests of backups to s3:// URLs start MinIO, and are skipped without it.
$(VENV)/.minio: | $(VENV)/pyvenv.cfg
	@{ command -v minio > /dev/null || micromamba create -qy -p $(abspath $(VENV))/minio -c conda-forge minio-server; } \
		&& touch $@ || echo 'MinIO is missing, so the tests of s3:// backups will be skipped' >&2

$(VENV)/.maintenance: $(STAMP)
	$(PIP_INSTALL) --group maintenance
	@touch $@

# With the default pauses, a test takes five times as long, so its time limit is five times the usual one.
PAUSE ?= 0.4
PERIOD ?= 0.5
test-paused: $(DEV_STAMP)  ## find flaky tests by pausing pytest; options: PAUSE=0.4 PERIOD=0.5 PYTEST_ARGS=tests/labrpc
	$(BIN)/python -m tools.run_paused --pause $(PAUSE) --period $(PERIOD) -- \
		$(BIN)/pytest -q -rfE --timeout 600 -n $(JOBS) --dist loadfile \
		-p tests.support.skip_simulations -m 'not (long or timing)' $(PYTEST_ARGS)

# Tests of real processes are excluded, because coverage does not follow their child processes.
COVERED ?= tests/raft tests/labrpc tests/shardctrler tests/shardkv
coverage: $(DEV_STAMP) $(VENV)/.maintenance  ## measure the line coverage of the unit tests; the report is in .venv/coverage
	COVERAGE_FILE=$(VENV)/coverage.data $(call INTERRUPT_AFTER,$(TEST_SECONDS_MAX)) $(BIN)/python -m coverage run \
		--source=raft,labrpc,shardctrler,shardkv -m pytest -q $(COVERED); status=$$?; \
	export COVERAGE_FILE=$(VENV)/coverage.data; $(BIN)/python -m coverage html --quiet --directory $(VENV)/coverage; \
	$(BIN)/python -m coverage report --skip-covered --sort=cover | tail -n 40; exit $$status

config: $(STAMP)  ## regenerate config.example.yaml from the settings table
	$(BIN)/python -m shardkv.settings.sources > config.example.yaml.new
	mv config.example.yaml.new config.example.yaml

http-docs: $(STAMP)  ## regenerate the tables in docs/http.md
	$(BIN)/python -m docs.http_tables

# The built files are committed, so that users do not need Node.js.
web:  ## build the web UI and the simulator's viewer from web/ (needs Node.js 26 or newer)
	cd web && npm ci --no-fund --no-audit --loglevel=error && npm run --silent check && npx vite build && npx vite build --config picture.config.ts

# The generator is the oldest supported version. It needs an old protobuf, so it has a separate virtualenv.
$(VENV)/.proto: $(STAMP)
	test -x $(VENV)/proto/bin/python || $(BIN)/python -m venv $(VENV)/proto
	{ grep -v '^protobuf==' constraints.txt; echo 'protobuf==6.31.1'; } > $(VENV)/proto/constraints.txt
	PIP_CONSTRAINT=$(VENV)/proto/constraints.txt $(VENV)/proto/bin/python -m pip install --quiet --disable-pip-version-check grpcio-tools==1.75.1 setuptools
	@touch $@

proto: $(VENV)/.proto  ## regenerate the Python code for labrpc/grpc/*.proto
	$(VENV)/proto/bin/python -m labrpc.grpc.generate

# uv resolves for all supported Python versions at once. This target does not depend on $(STAMP), which
# cannot be built while pyproject.toml conflicts with the pins.
UPGRADE ?= --upgrade
constraints: | $(VENV)/pyvenv.cfg  ## upgrade the pins in constraints.txt; with UPGRADE= change only those that must change
	$(PIP_INSTALL) uv
	$(BIN)/uv pip compile --quiet --universal --python-version 3.14 --fork-strategy fewest --no-annotate \
		--custom-compile-command 'make constraints' $(UPGRADE) --output-file constraints.txt \
		--all-extras --group long-tests --group deploy --group maintenance --group backends pyproject.toml

DIST ?= dist
dist: $(VENV)/.maintenance  ## build the sdist, the wheel and the client's wheel of HEAD into dist/, and check each
	$(BIN)/python -m tools.build_dist '$(DIST)'
