name: System tests
on:
  workflow_dispatch:
permissions:
  contents: read
jobs:
  system:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        part: [kubernetes, old-etcd, release, chaos, planted-bugs, host, first-year, on-call, guides, console, bench]
    container:
      image: debian:12 # the release's image needs its Python, 3.11
      # Namespaces, loop devices and cgroups need the privileges, and image layers a real file system.
      options: --init --privileged --cgroupns=host --volume /dev:/dev --volume /tmp
    steps:
      - run: apt-get update && apt-get install -y --no-install-recommends ca-certificates git make
      - uses: actions/checkout@v4
      - run: .ci/install-packages system
      - run: make test-system PARTS=${{ matrix.part }}
  random-examples:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - run: make test ARGS=--hypothesis-profile=random
