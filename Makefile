# make demo     train with Gossip and Teleportation over gRPC, and compare them with FedAvg
# make test     run the quick tests; make test-all also runs the slow ones. ARGS passes options to
#               pytest: "-k ring" or a path selects tests, and "-n 0" uses one process.
#
# Each creates .venv if it is missing, and installs only what it needs.
# For another Python: make PYTHON=/path/to/python3.12 test

# The distribution's build of a Python release is optimized with profiles, unlike pyenv's, and runs
# the tests about a fifth faster. So it replaces python3 if it is the same release.
PYTHON_RELEASE := 'import ensurepip, sys; print(sys.version_info[:2])'
PYTHON ?= $(shell release=$$(python3 -c $(PYTHON_RELEASE) 2>/dev/null) && \
    test "$$release" = "$$(/usr/bin/python3 -c $(PYTHON_RELEASE) 2>/dev/null)" && \
    echo /usr/bin/python3 || echo python3)
BIN := .venv/bin
STAMP := .venv/.installed
DEMO_STAMP := .venv/.installed-demo
TEST_STAMP := .venv/.installed-test
PIP := $(BIN)/python -m pip
# pip would compile every module of every package. Python compiles and keeps the few that it imports.
INSTALL := $(PIP) install --disable-pip-version-check --no-compile -c constraints.txt
INSTALL_LOG := .venv/pip.log
NEW_ENOUGH := 'import sys; sys.exit(sys.version_info < (3, 11))'
ARGS ?=

BENCHMARKS := codecs exact_average in_process interfaces large_model peer_throughput race relay \
    robust shared_noise site_memory slow_site speed
STRESS_TESTS := faults hostile soak

# More processes than two cores, since many tests wait. The quick ones wait little, and each process
# has to import everything, so they get at most one for each core.
# tests/conftest.py groups and orders them.
WORKERS = 4
test: WORKERS = logical --maxprocesses 3
PYTEST = -m pytest -q -n $(WORKERS) --dist loadgroup --no-loadscope-reorder

# The tests start hundreds of processes, and each would compile the same modules again.
unexport PYTHONDONTWRITEBYTECODE

# make test-flower installs another release of Flower into a folder of .venv, which overrides the
# one in .venv.
FLOWER := .venv/flower-$(VERSION)
FLOWER_PACKAGE := $(if $(findstring dev,$(VERSION)),flwr-nightly,flwr)

.PHONY: help demo deploy-demo test test-all test-flower bench reproduce docs lint format types release \
    install clean distclean

help:
	@echo "make demo         train with Gossip and Teleportation over gRPC, and compare with FedAvg"
	@echo "make deploy-demo  train on a real SuperLink and 4 SuperNodes; installs PyTorch"
	@echo "make test         run the quick tests, in two to seven minutes"
	@echo "make test-all     run all tests, in 30 to 75 minutes; installs PyTorch and Ray"
	@echo "make test-flower  test with another release or a nightly of Flower (VERSION=1.38.0)"
	@echo "make lint         check the code with ruff and mypy"
	@echo "make format       format the code and fix simple problems"
	@echo "make bench        run the benchmarks and three stress tests (ARGS=--quick: small ones)"
	@echo "make reproduce    repeat the experiments of both papers, in up to three hours"
	@echo "make docs         renew docs/reference/, and build the documentation in site/"
	@echo "make release      build and check the files for PyPI in dist/; uploads nothing"
	@echo "make clean        remove build results, but not runs/ (make distclean: also .venv)"

demo: $(DEMO_STAMP)
	@OMP_NUM_THREADS=1 $(BIN)/python examples/demo.py $(ARGS)

deploy-demo: $(STAMP)
	@$(BIN)/flwr-gossip run examples/quickstart --local 4 \
	    --run-config 'num-nodes=4 num-active=2 local-updates=200 evaluations=2' $(ARGS)

# macOS allows only 256 open files by default.
test: $(TEST_STAMP)
	@test "$$(ulimit -n)" != 256 || ulimit -Sn 4096; \
	OMP_NUM_THREADS=1 $(BIN)/python $(PYTEST) -m "not slow" $(ARGS)

test-all:
	@echo "All tests take 30 to 75 minutes on two cores. The first time, they download PyTorch, Ray"
	@echo "and other packages (3.1 GB on Linux), a language model and a ResNet (400 MB)."
	@$(MAKE) --no-print-directory --silent install
	@OMP_NUM_THREADS=1 $(BIN)/python $(PYTEST) $(ARGS)

ifneq ($(filter test-flower,$(MAKECMDGOALS)),)
ifneq ($(words $(VERSION)),1)
$(error Name one release of Flower: make test-flower VERSION=1.38.0)
endif
endif

test-flower: $(FLOWER)/.installed
	@$(FLOWER)/bin/flwr --version
	@OMP_NUM_THREADS=1 $(FLOWER)/bin/python $(PYTEST) $(ARGS)

$(FLOWER)/.installed: $(STAMP)
	@rm -rf $(FLOWER)
	@$(BIN)/python -m venv --without-pip $(FLOWER)
	@$(BIN)/python -c 'import pathlib, sysconfig; site = sysconfig.get_path("purelib"); \
	    [p.joinpath("below.pth").write_text(f"import site; site.addsitedir({site!r})") \
	    for p in pathlib.Path("$(FLOWER)").glob("lib/python*/site-packages")]'
	@said=$$($(PIP) --python $(FLOWER)/bin/python install --disable-pip-version-check \
	    --no-build-isolation "$(FLOWER_PACKAGE)[simulation]==$(VERSION)" -e . 2>&1) || { \
	    echo "$$said" | tail -n 1 >&2; rm -rf $(FLOWER); exit 1; }
	@touch $@

# A benchmark that finds a wrong result fails, which must not keep the others from running.
bench: $(STAMP)
	@failed=; for name in $(BENCHMARKS:%=benchmarks/%) $(STRESS_TESTS:%=tests/stress/%); do \
	    $(BIN)/python $$name.py $(ARGS) || failed="$$failed $$name"; done; \
	test -z "$$failed" || { echo "Failed:$$failed" >&2; exit 1; }

reproduce: $(STAMP)
	@$(BIN)/python benchmarks/reproduce_beyond_spectral_gap.py $(ARGS)
	@$(BIN)/python benchmarks/reproduce_teleportation.py quadratics $(ARGS)
	@$(BIN)/python benchmarks/reproduce_teleportation.py networks $(ARGS)
	@$(BIN)/python benchmarks/reproduce_teleportation.py clocks $(ARGS)

docs: $(STAMP)
	@$(BIN)/python docs/generate.py
	@NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build
	@echo "site/index.html"

lint: $(STAMP)
	@$(BIN)/ruff check .
	@$(BIN)/ruff format --check .
	@$(BIN)/lint-imports --no-cache --no-logo
	@$(MAKE) --no-print-directory types

format: $(STAMP)
	@$(BIN)/ruff check --fix .
	@$(BIN)/ruff format .

types: $(STAMP)
	@$(BIN)/mypy -p flwr_gossip

# The newest version in CHANGELOG.md.
RELEASE = $(shell sed -n 's/^## \[\(.*\)\].*/\1/p' CHANGELOG.md | head -n 1)

# Builds what is committed: the folders may also have files that git ignores.
release: $(STAMP)
	@refuse() { echo "No release yet: $$1" >&2; exit 1; }; \
	grep -q '^## \[$(RELEASE)\] - 2...-..-..$$' CHANGELOG.md || \
	    refuse "write '## [$(RELEASE)] - $$(date +%F)' in CHANGELOG.md"; \
	grep -qx 'version = "$(RELEASE)"' pyproject.toml || \
	    refuse 'write version = "$(RELEASE)" in pyproject.toml, as in CHANGELOG.md'; \
	test -z "$$(git status --porcelain)" || refuse "commit your changes first"; \
	test -z "$$(git tag --list v$(RELEASE))" || \
	    refuse "the tag v$(RELEASE) exists; begin a new version in CHANGELOG.md"
	@rm -rf build dist
	@git archive --prefix=build/release/ HEAD | tar xf -
	@$(BIN)/uv build -q -o dist build/release
	@$(BIN)/uvx -q twine check --strict dist/*
	@$(BIN)/uvx -q --python $(BIN)/python --from dist/*.whl flwr-gossip --version
	@echo "Ready in dist/. To publish it:"
	@echo "    git tag v$(RELEASE) && git push origin v$(RELEASE)"
	@echo "    $(BIN)/uvx twine upload dist/*"

install: $(STAMP)

# This puts src/ on Python's path. The default is an import hook, which editors and type checkers
# cannot follow.
EDITABLE := --config-settings editable_mode=compat

# Installs the packages $(1), and creates the target. uv would be faster, but it ignores pip's
# settings, such as a company's index or a build of PyTorch without CUDA.
define install
@{ $(INSTALL) setuptools && $(INSTALL) --no-build-isolation $(EDITABLE) $(1); } > $(INSTALL_LOG) 2>&1 || \
    { tail -n 20 $(INSTALL_LOG); echo "The installation failed; see $(INSTALL_LOG)"; exit 1; } >&2
@touch $@
endef

$(STAMP): pyproject.toml constraints.txt | $(BIN)/python
	@echo "Installing all packages for development into .venv, with PyTorch (minutes the first time)"
	$(call install,-e '.[dev]')
	@touch $(DEMO_STAMP) $(TEST_STAMP)

$(TEST_STAMP): pyproject.toml constraints.txt | $(BIN)/python
	@echo "Installing flwr-gossip, Flower and pytest into .venv (about a minute)"
	$(call install,-e '.[test]')
	@touch $(DEMO_STAMP)

$(DEMO_STAMP): pyproject.toml constraints.txt | $(BIN)/python
	@echo "Installing flwr-gossip, Flower and scikit-learn into .venv (about a minute)"
	$(call install,-e '.[metrics]' scikit-learn)

$(BIN)/python:
	@$(PYTHON) -c $(NEW_ENOUGH) 2>/dev/null || { \
	    echo "flwr-gossip needs Python 3.11 or newer, and '$(PYTHON)' is" \
	    "$$(command -v $(PYTHON) >/dev/null && $(PYTHON) --version 2>&1 || echo not found):" \
	    "name another with make PYTHON=/path/to/python3.11" >&2; exit 1; }
	@echo "Creating .venv with $$($(PYTHON) --version)"
	@$(PYTHON) -m venv .venv

clean:
	rm -rf build dist site *.egg-info .mypy_cache .pytest_cache .ruff_cache .hypothesis
	find . -name __pycache__ -not -path './.venv/*' -prune -exec rm -rf {} +

distclean: clean
	rm -rf .venv
