name: Integration tests
on:
  push:
    branches: [main]
  pull_request:
permissions:
  contents: read
concurrency:
  group: integration-${{ github.ref }}
  cancel-in-progress: true
jobs:
  integration:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: debian:12 # Ubuntu has Chromium only as a snap
      options: --init
    steps:
      - run: apt-get update && apt-get install -y --no-install-recommends ca-certificates git make
      - uses: actions/checkout@v4
      - run: .ci/install-packages integration
      - uses: actions/cache@v4
        with:
          path: |
            ~/.cache/keydeck/etcd-*
            ~/.cache/keydeck/h2spec-*
            ~/.cache/keydeck/seaweedfs
          key: integration-${{ hashFiles('tests/support/programs/etcd_binaries.py', 'tests/support/programs/tools.py') }}
      - run: make test-integration
