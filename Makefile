# Two commands are enough: `make run` and `make test`. `make help` lists the rest.
VENV := .venv
BIN := $(VENV)/bin
NODES ?=
.DEFAULT_GOAL := help

# Many container images set this. Each node would then compile all its modules at every start.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: help
help: ## list the targets
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sort | awk -F ':.*## ' '{printf "  make %-19s %s\n", $$1, $$2}'

PIP := $(BIN)/python -m pip --disable-pip-version-check
# Python compiles a module when it is first imported: most never are.
install_lock = $(PIP) install --quiet --no-compile --no-deps --require-hashes -r

# Prints the file of a Python that can run a node, or says why it cannot.
# The storage engine has wheels for these versions only (see pyproject.toml).
PROBE := import sys, sysconfig; \
  free = bool(sysconfig.get_config_var("Py_GIL_DISABLED")); \
  (3, 11) <= sys.version_info < (3, 15) and not free or sys.exit("%s is Python %d.%d%s" % ((sys.executable,) + sys.version_info[:2] + (" (free-threaded)" * free,))); \
  print(sys._base_executable)
SERIES := python3.14 python3.13 python3.12 python3.11

# Prints the file of the Python to use. PYTHON is a file, which may have spaces in its path, or a command.
find_python = \
  if [ -z "$$PYTHON" ]; then \
    for python in python3 $(SERIES) python $(SERIES:%="$$HOME"/.local/bin/%) "$${PYENV_ROOT:-$$HOME/.pyenv}"/versions/3.*/bin/python3; do \
      "$$python" -c '$(PROBE)' 2> /dev/null && exit; \
    done; \
    python3 -c '$(PROBE)'; \
  elif command -v "$$PYTHON" > /dev/null; then "$$PYTHON" -c '$(PROBE)' && exit; \
  else eval "set -- $$PYTHON" && "$$@" -c '$(PROBE)' && exit; \
  fi; \
  if command -v uv > /dev/null; then get='uv python install 3.14'; \
  elif command -v brew > /dev/null; then get='brew install python@3.14'; \
  elif command -v pyenv > /dev/null; then get='pyenv install 3.14'; \
  elif command -v dnf > /dev/null; then get='sudo dnf install python3.14'; \
  else get='curl -LsSf https://astral.sh/uv/install.sh | sh && ~/.local/bin/uv python install 3.14'; \
  fi; \
  printf 'A node needs Python 3.11 to 3.14. This command installs one, which make finds without PYTHON=:\n  %s\n' "$$get" >&2; \
  exit 1

# .venv is kept if its Python can run a node, is the one that PYTHON names, and has pip.
# (Debian makes one without pip if python3-venv is missing.)
venv_fits = $(BIN)/python -c '$(PROBE); import pip' > /dev/null 2>&1 \
  && { [ -z "$$PYTHON" ] || [ "$$($(find_python))" -ef $(BIN)/python ]; }

.PHONY: python
python: ## print the Python with which .venv is made; choose another with PYTHON=...
	@$(find_python)

# Pip is renewed first: old ones take twice the time.
$(VENV)/pyvenv.cfg: FORCE
	@($(venv_fits)) 2> /dev/null || { python=$$($(find_python)) && echo "making $(VENV) with $$python ..." \
	  && "$$python" -m venv --clear $(VENV) && $(PIP) install --quiet --no-compile --upgrade pip; }
.PHONY: FORCE

# A stamp says that the packages of its lock file are installed.
$(VENV)/installed: requirements-build.lock pyproject.toml cluster/replication/gets.c $(VENV)/pyvenv.cfg
	@echo 'installing what a node needs (half a minute) ...'
	@$(install_lock) $<
	@$(PIP) install --quiet --no-deps --no-build-isolation -e .
	@touch $@

# What only some targets need: test, lint, bench.
$(VENV)/installed-%: requirements-%.lock $(VENV)/installed
	@echo 'installing what make $* needs ...'
	@$(install_lock) $<
	@touch $@

.PHONY: install
install: $(VENV)/installed ## make .venv and install the locked dependencies

.PHONY: run
run: $(VENV)/installed ## start a 3-node cluster on loopback with the cities data (NODES=5: of 5); Ctrl-C stops it
	@$(BIN)/kvstore up $(if $(NODES),--nodes $(NODES)) --dir var --demo

# The newest build without CUDA. With TORCH_INDEX= the package comes from where all others do.
TORCH ?= torch
TORCH_INDEX ?= https://download.pytorch.org/whl/cpu
$(VENV)/installed-torch: $(VENV)/installed-models
	@echo 'installing PyTorch, which takes some minutes ...'
	@$(PIP) install --quiet --no-compile $(if $(TORCH_INDEX),--extra-index-url $(TORCH_INDEX)) '$(TORCH)' -e '.[torch]'
	@touch $@

# Queues of others that work with Redis. arq needs another release of redis-py than the tests.
$(VENV)/installed-queues: $(VENV)/installed
	@if command -v npm > /dev/null; then npm install --silent --no-audit --no-fund --prefix $(VENV)/queues bullmq@6.7.12 bull@4.16.5; fi
	@$(PIP) install --quiet --no-compile --target $(VENV)/queues/python arq==0.28.0
	@touch $@

# The generators of TypeScript clients for the HTTP API.
$(VENV)/installed-typescript: $(VENV)/installed
	@if command -v npm > /dev/null; then npm install --silent --no-audit --no-fund --prefix $(VENV)/typescript \
	  @hey-api/openapi-ts@0.95.0 openapi-fetch@0.17.0 openapi-typescript@7.13.0 typescript@5.9.3; fi
	@touch $@

# It stays apart, so that it changes none of the locked packages.
$(VENV)/installed-schemathesis: $(VENV)/installed
	@$(PIP) install --quiet --no-compile --upgrade --target $(VENV)/schemathesis schemathesis==4.32.5
	@touch $@

.PHONY: models
models: $(VENV)/installed-torch ## train, publish and serve a model on this machine, with faults: docs/models.md
	@$(BIN)/python -m examples.model_service.run $(ARGS)

.PHONY: test
test: $(VENV)/installed-test ## run the tests: processes, simulation, properties, fuzzing (ARGS='-k watch': some)
	@$(BIN)/python -m pytest -q -n 3 --dist loadgroup $(ARGS)

.PHONY: test-long
test-long: $(VENV)/installed-test ## the longer searches, and the properties with more examples
	@$(BIN)/python -m pytest -q -n 3 --dist loadgroup -m "long or hypothesis" --hypothesis-profile thorough $(ARGS)

.PHONY: test-all
test-all: test test-long ## test, then test-long

LOWEST_TESTS := $(addprefix tests/,cli/test_main.py storage/test_engine.py wire/test_frames.py http/test_server.py http/test_watch.py http/test_metrics.py test_values.py)

.PHONY: test-lowest
test-lowest: ## test with the lowest versions that pyproject.toml allows, in var/lowest
	@python=$$($(find_python)) && "$$python" -m venv --clear var/lowest
	@var/lowest/bin/pip install --quiet --disable-pip-version-check uv
	@var/lowest/bin/uv pip compile --quiet --resolution lowest-direct --no-header -o var/lowest/versions.txt pyproject.toml
	@var/lowest/bin/uv pip install --quiet --python var/lowest -r var/lowest/versions.txt -c var/lowest/versions.txt --group test
	@var/lowest/bin/uv pip install --quiet --python var/lowest --no-deps -e .
	@var/lowest/bin/python -m pytest -q $(LOWEST_TESTS)

.PHONY: test-libraries test-torch
test-libraries: $(VENV)/installed-torch $(VENV)/installed-libraries $(VENV)/installed-queues $(VENV)/installed-typescript $(VENV)/installed-test ## the tests with pandas, zarr, PyTorch and others
	@$(BIN)/python -m pytest -q -n 2 --dist loadgroup -m libraries
test-torch: test-libraries

.PHONY: test-machines
test-machines: $(VENV)/installed-test ## set up machines with systemd, and follow the pages on production, upgrades and backups (needs root)
	@$(BIN)/python -m pytest -q -m machines

.PHONY: test-redis
test-redis: $(VENV)/installed-test ## the suites of redis-py, Celery, RQ, Django and others against `kvstore redis`
	@$(BIN)/python -m scripts.redis_suites $(ARGS)

.PHONY: check-compatibility
check-compatibility: $(VENV)/installed-test ## programs of earlier releases still work (needs the git history)
	@$(BIN)/python -m scripts.compatibility $(ARGS)

.PHONY: check-release
check-release: $(VENV)/installed ## all that is too long for CI, in one table (PARTS='plants fuzz': some)
	@$(BIN)/python -m scripts.check_release $(PARTS)

# The source is read for each system. Scripts of Redis clients do not run on Windows.
.PHONY: lint
lint: $(VENV)/installed-lint ## ruff, strict types, and the rule that cluster/ is pure
	@$(BIN)/ruff check .
	@$(BIN)/ruff format --check .
	@$(BIN)/mypy
	@$(BIN)/mypy --platform darwin --cache-dir .mypy_cache/darwin kvstore
	@$(BIN)/mypy --platform win32 --cache-dir .mypy_cache/win32 kvstore --exclude '^kvstore/redis/lua/worker'
	@$(BIN)/lint-imports
	@$(BIN)/python scripts/generate_sync_client.py --check

.PHONY: format
format: $(VENV)/installed-lint ## put the source into its standard form
	@$(BIN)/ruff check --fix-only --quiet .
	@$(BIN)/ruff format --quiet .

.PHONY: bench
bench: $(VENV)/installed-bench ## compare with Redis Cluster, etcd and memcached, into docs/benchmarks
	@$(BIN)/python -m scripts.compare $(ARGS)

.PHONY: bench-large
bench-large: $(VENV)/installed-bench ## upload and download 1 GiB beside Redis Cluster, also while a node dies
	@$(BIN)/python -m scripts.compare.large $(ARGS)

.PHONY: bench-redis
bench-redis: $(VENV)/installed-test ## Celery on `kvstore redis` beside Redis (needs redis-server)
	@$(BIN)/python -m scripts.redis_tasks $(ARGS)

.PHONY: bench-tls
bench-tls: $(VENV)/installed-bench ## measure what TLS costs, beside Redis Cluster
	@$(BIN)/python -m scripts.compare.tls $(ARGS)

.PHONY: bench-queues
bench-queues: $(VENV)/installed-bench ## measure a queue with 50 workers beside RQ on Redis: docs/benchmarks/queues.md
	@$(BIN)/python -m scripts.compare.queues $(ARGS)

.PHONY: bench-quick
bench-quick: $(VENV)/installed-bench ## the same in three minutes, rougher, into var/bench-quick
	@$(BIN)/python -m scripts.compare --part main --part bulk --rounds 3 --seconds 0.3 --keys 10000 --bulk-keys 50000 --out var/bench-quick $(ARGS)

.PHONY: bench-own
bench-own: $(VENV)/installed ## measure a real 3-node cluster alone, phase by phase
	@$(BIN)/python -m scripts.speed $(ARGS)

RELEASE ?= 19ca2bc
.PHONY: bench-release
bench-release: $(VENV)/installed ## the nodes' CPU time for a key beside that of a release (needs wrk)
	@$(BIN)/python -m scripts.speed.release $(RELEASE) $(ARGS)

.PHONY: bench-failover
bench-failover: $(VENV)/installed ## measure what clients notice when a node dies, freezes or returns (ARGS=--tls)
	@$(BIN)/python -m scripts.faults.failover $(ARGS)

.PHONY: routines
routines: $(VENV)/installed-test ## all that operators do, and faults, under load: docs/benchmarks/failover.md (needs root)
	@$(BIN)/python -m scripts.faults.routines $(ARGS)

.PHONY: bench-faults
bench-faults: $(VENV)/installed-bench ## the same beside Redis Cluster and etcd, into docs/benchmarks
	@$(BIN)/python -m scripts.compare.faults

.PHONY: bench-membership
bench-membership: $(VENV)/installed ## measure what clients notice while nodes join and leave
	@$(BIN)/python -m scripts.faults.membership $(if $(KEYS),--keys $(KEYS)) $(if $(PAGE),--page $(PAGE))

.PHONY: bench-fairness
bench-fairness: $(VENV)/installed ## measure small calls beside an upload and a download
	@$(BIN)/python -m scripts.faults.fairness

.PHONY: bench-overload
bench-overload: $(VENV)/installed ## measure five times the load that saturates, and a kill in it
	@$(BIN)/python -m scripts.faults.overload

.PHONY: bench-backup
bench-backup: $(VENV)/installed ## measure backup and restore, and what other callers notice: docs/benchmarks/backup.md
	@$(BIN)/python -m scripts.backup $(ARGS)

.PHONY: bench-gossip
bench-gossip: $(VENV)/installed ## the tables of docs/benchmarks/gossip.md: gossip by cluster size, in virtual time
	@$(BIN)/python -m scripts.models.gossip

.PHONY: bench-placement
bench-placement: $(VENV)/installed ## the tables of docs/benchmarks/placement.md: balance and movement by cluster size
	@$(BIN)/python -m scripts.models.placement

.PHONY: bench-sizes
bench-sizes: $(VENV)/installed-bench ## CPU time with 3, 12 and 48 nodes, into docs/benchmarks/cluster-sizes.md
	@$(BIN)/python -m scripts.speed.cluster_sizes --page docs/benchmarks/cluster-sizes.md $(ARGS)

.PHONY: bench-slots
bench-slots: $(VENV)/installed ## few slots or many: docs/placement.md
	@$(BIN)/python -m scripts.speed.slots $(ARGS)

SEEDS ?= 0:200
.PHONY: simulate
simulate: $(VENV)/installed-test ## whole clusters in virtual time from seeds: make simulate SEEDS=0:1000
	@$(BIN)/python -m tests.simulation.simulate $(SEEDS) $(if $(SHRINK),--shrink) $(if $(LOG),--log $(LOG))

.PHONY: plants
plants: $(VENV)/installed-test ## plant each bug of tests/simulation and count seeds until it is noticed
	@$(BIN)/python -m tests.simulation.plants $(PLANTS)

SEED ?= 1
.PHONY: nemesis
nemesis: $(VENV)/installed-test ## hurt real processes under load: make nemesis SEED=1 SECONDS=60 (or OPERATIONS=1000000)
	@$(BIN)/python -m tests.nemesis.nemesis --seed $(SEED) $(if $(SECONDS),--seconds $(SECONDS)) \
	  $(if $(OPERATIONS),--operations $(OPERATIONS)) $(if $(FAULTS),--faults $(FAULTS)) $(if $(PROXIES),--proxies)

INPUTS ?= 100000
.PHONY: fuzz
fuzz: $(VENV)/installed-test ## inputs that were valid once for every parser: make fuzz INPUTS=1000000 SEED=1
	@$(BIN)/python -m tests.fuzz.fuzz --inputs $(INPUTS) --seed $(SEED) $(TARGETS)

.PHONY: fuzz-http
fuzz-http: $(VENV)/installed-schemathesis $(VENV)/installed-test ## schemathesis against three real nodes: make fuzz-http ARGS='--max-time 600'
	@PYTHONPATH="$(CURDIR)/$(VENV)/schemathesis" $(BIN)/python -m tests.fuzz.http_api $(ARGS)

.PHONY: bench-stages
bench-stages: $(VENV)/installed-bench ## where an operation's CPU time goes
	@$(BIN)/python -m scripts.speed.stages

.PHONY: bench-page
bench-page: $(VENV)/installed-bench ## renew the figures of docs/benchmarks.md (needs wrk, quiet)
	@$(BIN)/python -m scripts.speed --page docs/benchmarks.md
	@$(BIN)/python -m scripts.speed.stages --page docs/benchmarks.md

.PHONY: screenshots
screenshots: $(VENV)/installed-test ## renew the picture of the dashboard in the README (needs chromium)
	@$(BIN)/python -m scripts.screenshot

.PHONY: release
release: $(VENV)/installed ## build wheel, sdist and image file into dist/, and check each by installing it
	@$(BIN)/python -m scripts.release $(ARGS)

LOCK := uv pip compile --quiet --universal --python-version 3.11 --generate-hashes --no-emit-index-url --no-header
.PHONY: lock
lock: ## renew the lock files after a change of pyproject.toml (needs uv)
	@$(LOCK) --extra redis -o requirements.lock pyproject.toml
	@$(LOCK) --extra demo --group build -c requirements.lock -o requirements-build.lock pyproject.toml
	@for group in test lint bench libraries models; do $(LOCK) --group $$group -c requirements.lock -c requirements-build.lock -o requirements-$$group.lock || exit; done

.PHONY: clean
clean: ## remove what was built (not the data under var/)
	@rm -rf $(VENV) .mypy_cache .ruff_cache .pytest_cache .hypothesis build dist *.egg-info
