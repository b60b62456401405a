# `make help` lists the targets. `make demo` and `make test` need only make and Python 3.11 or newer.
#
# A target first installs missing dependencies into a virtual environment. A stamp file skips that step on later runs.
# `make help` prints the `##@ Group` lines and the `target: ## Description. ## VARIABLE=example` lines of this file.

PYTHON ?= python3
VENV   ?= .venv
CONSTRAINTS ?= constraints.txt
KILLS  ?= 10
LOAD   ?= full
MINUTES ?= 5
KEYS ?= 1000000,4000000
GIB    ?= 1
REPEAT ?= 1
BASE   ?= HEAD~1
TURNS  ?= 5
ROWS   ?= all
WORKERS ?= 1

BIN    := $(VENV)/bin
STAMP  := $(VENV)/.installed
SHAPE_OPTIONS = $(addprefix --shape=,$(SHAPE)) $(if $(PUBLISH),--publish)
PIP    := $(BIN)/python -m pip --disable-pip-version-check --quiet

# Many systems keep /tmp in memory, where durability cannot be tested.
PYTEST_DEBUG_TEMPROOT ?= /var/tmp
export PYTEST_DEBUG_TEMPROOT

# Without cached bytecode, each of the many processes that the tests start would compile all modules again.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.DELETE_ON_ERROR:
.PHONY: help demo clean lint fix verify test test-rest test-all test-without-ray test-worlds test-on-ray \
	test-races test-floor test-libraries test-buckets test-platforms sim sim-archives sim-repairs storage-campaign mutants \
	catalogue chaos soak shutdowns replace lost-clusters archive-accidents durable-actors durable-differential netns-chaos netns-head \
	churn power-cuts full-disks bench bench-against bench-coordination bench-archive bench-durable-actors bench-serve \
	failover idle snapshot-pause snapshot-bench sim-speed docs gallery dist-check release-data

$(STAMP): pyproject.toml $(CONSTRAINTS)
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null || { \
		echo "raft-actors needs Python 3.11 or newer, and '$(PYTHON)' is older or missing. Choose another, as in 'make PYTHON=python3.12'." >&2; exit 1; }
	@$(PYTHON) -c 'import ensurepip, venv' 2>/dev/null || { \
		echo "'$(PYTHON)' cannot create virtual environments. Install your system's package python3-venv." >&2; exit 1; }
	@echo "Installing the dependencies into $(VENV) ..." >&2
	@$(PYTHON) -m venv $(VENV)
	@$(PIP) install --constraint $(CONSTRAINTS) --editable '.[analysis,cli,s3,dev]'
	@# An editable install is an import hook, which type checkers do not run, so give them a folder with only the package.
	@mkdir -p $(VENV)/checkout && ln -sfn "$$(pwd)/raft_actors" $(VENV)/checkout/raft_actors
	@echo "$$(cd $(VENV)/checkout && pwd)" > "$$($(BIN)/python -c 'import site; print(site.getsitepackages()[0])')/raft_actors.pth"
	@touch $@

##@ Getting started

help: ## Show this list.
	@awk -F ' ## ' '/^##@ / { printf "\n%s\n", substr($$0, 5) } \
		/^[a-z0-9-]+:.* ## / { sub(/:.*/, "", $$1); printf "  %-21s %s\n", $$1, $$2; if ($$3) printf "%26s%s\n", "", "variables: " $$3 }' Makefile
	@printf '\nThe values shown are examples. Set a variable on the command line: make chaos MINUTES=10\n'

demo: $(STAMP) ## Run the demo: load data, kill the leader, restart everything, delete the disks, and lose nothing.
	$(BIN)/raft-kv demo

clean: ## Delete build output, caches and the virtual environment.
	test ! -e $(VENV)/pyvenv.cfg || rm -rf $(VENV)
	rm -rf build dist *.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis .coverage
	find raft_actors kv analysis tests docs -name __pycache__ -type d -prune -exec rm -rf {} +

##@ Code checks

lint: $(STAMP) ## Check style, formatting and types, without changing any file.
	$(BIN)/ruff check
	$(BIN)/ruff format --check
	$(BIN)/mypy

fix: $(STAMP) ## Format the code, and fix the lint errors that ruff can fix.
	$(BIN)/ruff check --fix
	$(BIN)/ruff format

verify: lint ## Run lint and the short tests that need no Ray.
	$(BIN)/python -m pytest -q -n 2 -m 'not cluster and not long' --ignore=tests/integration/cluster

##@ Tests

test: $(STAMP) ## Run the quick tests, which cover every public call, also on a real Ray cluster.
	$(MAKE) --no-print-directory --jobs=2 WHICH=quick SPREAD='-n 2' test-without-ray test-on-ray

test-rest: $(STAMP) ## Run the tests that `make test` leaves out.
	$(MAKE) --no-print-directory --jobs=3 WHICH='not quick' test-without-ray test-on-ray test-worlds

test-all: $(STAMP) ## Run both `make test` and `make test-rest`.
	$(MAKE) --no-print-directory --jobs=3 test-without-ray test-on-ray test-worlds

# The three targets above run these parts in parallel, because the tests on Ray spend much of their time waiting.
# The simulation uses simulated time, so it runs at the lowest priority on whatever CPU the other parts leave.
WHICH := quick or not quick

test-without-ray: $(STAMP)
	$(BIN)/python -m pytest $(SPREAD) -m 'not cluster and ($(WHICH))' --ignore=tests/integration/cluster --ignore=tests/simulation/sim

test-worlds: $(STAMP)
	nice -n 19 $(BIN)/python -m tests.simulation.sim run --first 101 --seeds 120 --workers 2 --fresh --no-record
	nice -n 19 $(BIN)/python -m pytest -n 2 --dist worksteal -o timeout=1800 -m 'not catalogue' tests/simulation/sim

test-on-ray: $(STAMP)
	$(BIN)/python -m pytest -m 'cluster and not catalogue and ($(WHICH))' --durations=10 tests/integration/cluster tests/repository

test-races: $(STAMP) ## Run the unit tests with random pauses in their threads, to expose race conditions. ## SEED=0
	$(BIN)/python -m pytest -q -n 4 -p tests.support.races $(addprefix --race-seed=,$(SEED)) tests/unit

##@ Compatibility tests

test-floor: build/floor.txt ## Run all tests with the oldest supported version of Ray.
	$(MAKE) test-all VENV=build/floor CONSTRAINTS=$<

build/floor.txt: pyproject.toml constraints.txt
	mkdir -p build
	sed "s/^ray==.*/ray==$$(sed -n 's/.*"ray>=\([0-9.]*\),.*/\1/p' pyproject.toml).*/" constraints.txt > $@

test-libraries: build/libraries/.extras ## Test the store in Ray Data, Serve, Tune and Train, submitted jobs and a notebook.
	build/libraries/bin/python -m pytest tests/integration/libraries

build/libraries/.extras: pyproject.toml constraints.txt tests/integration/libraries/constraints.txt
	$(MAKE) --no-print-directory VENV=build/libraries build/libraries/.installed
	build/libraries/bin/python -m pip --disable-pip-version-check --quiet install --constraint constraints.txt \
		--constraint tests/integration/libraries/constraints.txt 'ray[data,default,serve,train,tune]' ipykernel nbclient
	touch $@

BUCKET_SERVERS ?= seaweedfs minio azurite

test-buckets: $(STAMP) build/buckets/.installed ## Run the object storage tests against real servers (needs micromamba). ## BUCKET_SERVERS='seaweedfs minio azurite'
	set -e; for server in $(BUCKET_SERVERS); do \
		[ $$server = azurite ] && marks=remote || marks='remote or s3'; \
		PATH="$$PWD/build/buckets/bin:$$PATH" TEST_BUCKET_SERVER=$$server $(BIN)/python -m pytest -m "$$marks" \
			tests/unit tests/integration/cluster; \
	done

build/buckets/.installed:
	micromamba create --yes --quiet --prefix "$$PWD/build/buckets" --channel conda-forge \
		seaweedfs=4.18 minio-server=2025.01.20 nodejs=22
	PATH="$$PWD/build/buckets/bin:$$PATH" npm install --silent --global --ignore-scripts --prefix "$$PWD/build/buckets" azurite@3.37.0
	touch $@

test-platforms: $(STAMP) ## Install and try the package on several Python versions, as a user other than root. ## ONLY=conda-3.14-zip
	$(BIN)/python -m tests.integration.platforms $(ONLY)

##@ Long fault tests, simulated

sim: $(STAMP) ## Simulate Raft clusters under random faults. An interrupted run resumes. ## SEEDS=200000 or MINUTES=30, FIRST=1, EVENTS=400
	$(BIN)/python -m tests.simulation.sim run --workers $$(nproc) $(if $(SEEDS),--seeds $(SEEDS)) $(if $(EVENTS),--events $(EVENTS)) \
		$(if $(FIRST),--first $(FIRST)) $(if $(filter-out file default,$(origin MINUTES)),--minutes $(MINUTES))

sim-archives: $(STAMP) ## Simulate clusters that share an archive in a faulty bucket. ## SEEDS=2000
	$(BIN)/python -m tests.simulation.archives run --workers $$(nproc) $(if $(SEEDS),--seeds $(SEEDS))

sim-repairs: $(STAMP) ## Simulate a keeper among nodes that come, drain, die and return. ## SEEDS=5000
	$(BIN)/python -m tests.simulation.repairs $(if $(SEEDS),--seeds $(SEEDS))

# One unit of CRASHES is 2,000 disk images after a crash. One unit of DAMAGE is 1/211 of all corruptions of a 16 KiB log.
# One unit of IO_ERRORS is one workload with I/O errors. One unit of FUZZ is 2,000 malformed inputs.
CRASHES ?= 100
DAMAGE ?= 211
IO_ERRORS ?= 40
FUZZ ?= 500

storage-campaign: $(STAMP) ## Test the storage layer with crashes, corruption, I/O errors and malformed input. ## CRASHES=100 DAMAGE=211 IO_ERRORS=40 FUZZ=500 WORKERS=1
	$(BIN)/python -m tests.campaigns.storage crashes --count $(CRASHES) --workers $(WORKERS)
	$(BIN)/python -m tests.campaigns.storage damage --count $(DAMAGE) --workers $(WORKERS)
	$(BIN)/python -m tests.campaigns.storage io-errors --count $(IO_ERRORS) --workers $(WORKERS)
	$(BIN)/python -m tests.campaigns.storage fuzz --count $(FUZZ) --workers $(WORKERS)

durable-differential: $(STAMP) ## Compare durable classes with plain ones, on new random calls and crashes (about 10 minutes). ## SCRIPTS=500
	DIFFERENTIAL_SCRIPTS=$(or $(SCRIPTS),500) $(BIN)/python -m pytest -q -n $$(nproc) -o timeout=0 tests/unit/kv/durable_actors/test_differential.py

mutants: $(STAMP) ## Insert known bugs into the code, one at a time, and check that the tests catch each. ## ONLY='a* f16*' SEEDS=20000
	$(BIN)/python -m tests.campaigns.mutants run --workers $$(nproc) $(if $(SEEDS),--seeds $(SEEDS)) $(foreach name,$(ONLY),'$(name)')

##@ Long fault tests, on real processes

catalogue: $(STAMP) ## Run the scenarios of the Ruaft and MIT Raft test suites, in simulation and on real actors. ## REPEAT=1 ROWS=all (or real-time)
	$(BIN)/python -m pytest -n 2 --dist worksteal -o timeout=1800 -m catalogue tests/simulation/sim
	$(BIN)/python -m tests.campaigns.catalogue --repeat $(REPEAT) --rows $(ROWS)

chaos: $(STAMP) ## Inject random faults, and check that the history is linearizable. An interrupted run resumes. ## MINUTES=60
	$(BIN)/python -m tests.campaigns.chaos $(if $(filter-out file default,$(origin MINUTES)),--chaos $(MINUTES))

soak: $(STAMP) ## Check that a store without faults keeps its leader and does not grow. ## LOAD=full (or idle) MINUTES=5
	$(BIN)/python -m tests.benchmarks soak --load $(LOAD) --minutes $(MINUTES)

shutdowns: $(STAMP) ## Check that a group shuts down during any fault, and leaves nothing behind.
	$(BIN)/python -m pytest tests/integration/cluster/test_endings.py

replace: $(STAMP) ## Kill a member and delete its disk under load, and check that it is replaced automatically.
	$(BIN)/python -m tests.benchmarks replace

lost-clusters: $(STAMP) ## Kill a whole Ray cluster, delete its disks, and restore from the archive (1 minute per round). ## ROUNDS=10
	$(BIN)/python -m tests.campaigns.lost_clusters $(if $(ROUNDS),--rounds $(ROUNDS))

archive-accidents: $(STAMP) ## Test the archive with cloned disks, retried restores, a restore drill and missing objects. ## ONLY=going_back
	$(BIN)/python -m tests.campaigns.archive_accidents $(ONLY)

durable-actors: $(STAMP) ## Kill and pause durable actors, their node and the leader; check that each call applies once. ## CALLS=10000
	$(BIN)/python -m tests.campaigns.durable_actors $(addprefix --calls=,$(CALLS))

##@ Long fault tests that need root

netns-chaos: $(STAMP) ## Partition the network between hosts that are network namespaces (needs iproute2, nftables). ## MINUTES=20
	$(BIN)/python -m tests.campaigns.netns chaos $(if $(filter-out file default,$(origin MINUTES)),--chaos $(MINUTES))

netns-head: $(STAMP) ## Kill, freeze and disconnect Ray's head node, in network namespaces (about 16 minutes).
	$(BIN)/python -m tests.campaigns.netns head

churn: $(STAMP) ## Drain and kill worker nodes under Ray's autoscaler; the store must heal itself (needs iproute2). ## LOSSES=20 KINDS='drain kill drain-pair' OPTIONS=replace_after_s=5 SEED=1
	$(BIN)/python -m tests.campaigns.churn $(addprefix --losses=,$(LOSSES)) $(addprefix --kind=,$(KINDS)) \
		$(addprefix --option=,$(OPTIONS)) $(addprefix --seed=,$(SEED))

CUTS ?= 2000

power-cuts: $(STAMP) ## Cut the power of an ext4 file system on a loop device, and check that no synced write is lost. ## CUTS=2000 WORKERS=1
	$(BIN)/python -m tests.campaigns.power_cuts --cuts $(CUTS) --workers $(WORKERS)

full-disks: $(STAMP) ## Fill the small loop-mounted disks of three members, and check that the store recovers.
	$(BIN)/python -m tests.campaigns.full_disks

##@ Benchmarks

bench: $(STAMP) ## Compare the store with a plain Ray actor, etcd, redis and PySyncObj (about 5 minutes). ## TURNS=5 SHAPE=far-16-put PUBLISH=1
	$(BIN)/python -m tests.benchmarks rivals --turns $(TURNS) $(SHAPE_OPTIONS)

bench-against: $(STAMP) ## Compare the speed of the working tree with another commit (about 10 minutes). ## BASE=HEAD~1 TURNS=5 SHAPE=far-16-put PUBLISH=1
	$(BIN)/python -m tests.benchmarks against $(BASE) --turns $(TURNS) $(SHAPE_OPTIONS)

bench-coordination: $(STAMP) ## Measure locks, watches, leases and queues, and compare them with their alternatives.
	$(BIN)/python -m tests.benchmarks coordination

bench-archive: $(STAMP) ## Measure the cost of archiving to a local S3 server (about 6 minutes).
	$(BIN)/python -m tests.benchmarks archive

bench-durable-actors: $(STAMP) ## Compare calls to a durable actor with calls to a plain Ray actor.
	$(BIN)/python -m tests.benchmarks durable-actors

bench-serve: build/libraries/.extras ## Compare Serve task throughput with Ray's Celery adapter on redis (about 4 minutes). ## TURNS=5
	build/libraries/bin/python -m pip --disable-pip-version-check --quiet install --constraint constraints.txt \
		--constraint tests/integration/libraries/constraints.txt celery redis
	build/libraries/bin/python -m tests.benchmarks.serve_tasks --turns $(TURNS)

failover: $(STAMP) ## Measure the time from killing the leader to the next acknowledged write. ## KILLS=10
	$(BIN)/python -m tests.benchmarks failover --kills $(KILLS)

idle: $(STAMP) ## Compare the CPU use of an idle store with that of six empty Ray actors.
	$(BIN)/python -m tests.benchmarks idle

snapshot-pause: $(STAMP) ## Measure how long requests stall while every member takes a snapshot. ## KEYS=1000000,4000000
	$(BIN)/python -m tests.benchmarks snapshot-pause --keys $(KEYS)

snapshot-bench: $(STAMP) ## Measure sending a large snapshot to another node while the store serves, and a restart. ## GIB=1
	$(BIN)/python -m tests.benchmarks snapshot-bench --gib $(GIB)

sim-speed: $(STAMP) ## Measure and profile the speed of the simulation.
	$(BIN)/python -m tests.simulation.sim speed --rounds 3

##@ Documentation and releases

docs: $(STAMP) build/docs/.installed ## Build the manual in build/site. Fails on a broken link or an undocumented public name.
	$(BIN)/python docs/site/generate.py write build/generated
	PATH="$$PWD/build/docs/bin:$$PATH" NO_MKDOCS_2_WARNING=1 mkdocs build --strict
	$(BIN)/python docs/site/generate.py check build/site

# MkDocs reads the sources as text, so its environment needs only the extra `docs`, and no Ray.
build/docs/.installed: pyproject.toml constraints.txt | $(STAMP)
	$(BIN)/python -m venv --clear --without-pip build/docs
	$(BIN)/python -c 'import tomllib; print(*tomllib.load(open("pyproject.toml", "rb"))["project"]["optional-dependencies"]["docs"], sep="\n")' > build/docs/requirements.txt
	$(PIP) --python build/docs/bin/python install --no-compile --constraint constraints.txt --requirement build/docs/requirements.txt
	touch $@

gallery: $(STAMP) ## Regenerate the manual's plots from a run with four faults (about a minute).
	$(BIN)/python docs/images/gallery.py

dist-check: $(STAMP) ## Check that the zip, the wheel and the sdist each install and run a store.
	$(BIN)/python -m tests.integration.platforms conda-3.14-zip conda-3.13-wheel conda-3.11-sdist

release-data: $(STAMP) ## Write this release's archive, backup and crashed data directory, which later releases must read.
	$(BIN)/python -m tests.support.releases
