name: Scheduled checks

on:
  schedule:
    - cron: "23 2 * * 6" # each Saturday
  workflow_dispatch:

permissions:
  contents: read

jobs:
  release-check:
    name: release check (${{ matrix.part }})
    runs-on: ubuntu-latest
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        part: [lint-workflows, test-macos, test-platforms, test-slow, test-libraries, test-pickles, test-buckets]
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the tests of upgrades take earlier releases from the history
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: mamba-org/setup-micromamba@v2
      - if: matrix.part == 'test-libraries'
        run: sudo apt-get update && sudo apt-get install --yes --no-install-recommends prometheus
      - run: make release-check PARTS=${{ matrix.part }}

  newest-ray:
    name: test (newest Ray)
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make test-newest-ray
