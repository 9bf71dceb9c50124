#!/usr/bin/env bash
# Runs a test suite that takes minutes, and records the content hash of what it covers once it is green. CI runs a suite
# only if that content differs from the record, so commit the record together with the change. Suites without a record do
# not run in CI.
#
#   tests/suites/run.sh NAME              run the suite and update tests/green/NAME
#   tests/suites/run.sh --changed NAME    the same, but only if the covered files changed since the last green run
#
# Suites:
#   bench        the load generator, briefly
#   electors     candidates in Rust, Go and Python compete for one lease under faults
#   engines      the agent on Docker; compose, Swarm and systemd as deploy/ ships them
#   failover     exclusive sessions under faults of machines, networks and nodes
#   go           the Go client against a real cluster; REGENT_TEST_BINARY selects another build of regent
#   helm         the Helm chart on a real cluster; takes REGENT_TEST_BINARY
#   kubernetes   the agent's runtime on a real cluster
#   python       the Python client and its adapters against a real cluster; takes REGENT_TEST_BINARY too
#   release      packages the program, then installs and starts each file; lints the workflows. Takes REGENT_TEST_BINARY, or
#                a folder with finished files as REGENT_TEST_PACKAGES
#   streams      the shipped templates, in a real browser and also behind nginx and Caddy; transfers of a GiB
#   console      the web console in a real browser; makes the screenshots in docs/images
set -euo pipefail
cd "$(dirname "$0")/../.."

usage() { sed -n '/^#   tests/s/^#   /usage: /p' "$0" >&2; exit 2; }

only_changed=
if [ "${1-}" = --changed ]; then
  only_changed=yes
  shift
fi
[ $# = 1 ] || usage
name=$1
# Tests transfer a GiB, and not an eighth of it as in `cargo test`.
export REGENT_FULL_TRANSFERS=1

case $name in
  kubernetes)
    covers=(crates/agent-kubernetes crates/runtime/src/{lib,spec,exec,conformance}.rs crates/runtime/src/conformance
      deploy/kubernetes tests/support/kubernetes tests/support/docker/add-root-init.sh
      tests/blackbox/engines/{cluster,kubernetes,scenarios}.rs tests/support/harness/src/sessions{,.rs})
    packages='kube|kube-client|kube-core|kube-runtime|k8s-openapi'
    ;;
  helm)
    covers=(deploy/{helm,image/Containerfile} deploy/kubernetes tests/suites/helm tests/support/kubernetes/cluster.sh)
    packages=
    ;;
  bench)
    covers=(benches/load)
    packages=
    ;;
  engines)
    covers=(crates/agent-docker/src deploy/{compose,image,swarm,systemd} tests/docker tests/systemd tests/blackbox/engines
      tests/support/harness/src/sessions{,.rs})
    packages='bollard|bollard-stubs'
    ;;
  failover)
    covers=(crates/agent/src/host_lease.rs crates/agent-process/src/{guard,sandbox}.rs crates/agent-docker/src/exclusive.rs
      crates/runtime/src/{deadlines.rs,watchdog{,.rs}} crates/state/src/sessions/{exclusive,hosts}.rs
      tests/blackbox/exclusive{,.rs} tests/support/harness/src/{copies,disk}.rs)
    packages=
    ;;
  streams)
    covers=(crates/server/src/{streams,relay} crates/stream crates/agent/src/{streams{,.rs},logs.rs} crates/runtime/src/saved_logs.rs crates/cli/src/{files{,.rs},commands/{copy.rs,port_forward{,.rs}}} deploy/{proxy,templates} tests/suites/streams)
    packages='hyper|hyper-util|tokio-tungstenite|tungstenite'
    ;;
  console)
    covers=(console crates/server/src/{sign_in,http/sign_in.rs} crates/server/src/{http/console,streams/browser}{,.rs} tests/suites/console)
    packages=
    ;;
  go)
    covers=(clients/{go,vectors} crates/types/src/lease.rs crates/server/src/{leases,http/leases.rs})
    packages=
    ;;
  python)
    covers=(clients/{python,vectors} crates/types/src/{event,exec,lease,problem,session}.rs
      crates/server/src/streams/{exec,files,log,port}.rs)
    packages=
    ;;
  release)
    covers=(.github Cargo.lock console/package-lock.json deploy/{image,release,systemd} docs/operations/install-systemd.md
      tests/release)
    packages=
    ;;
  electors)
    covers=(clients/go/{go.mod,client.go,clock_linux.go,elector.go,guard.go,leadership.go}
      clients/python/src/regent_client/_{blocking,guard,leadership,transport}.py
      crates/client/src/{acquire.rs,clock.rs,guard.rs,elector{,.rs}} tests/suites/electors{,.rs})
    packages=
    ;;
  *) usage ;;
esac

suite_kubernetes() {
  tests/support/kubernetes/cluster.sh install
  export REGENT_REQUIRE=kubernetes
  # Both test programs use the same features, so that their dependencies are compiled once.
  local test='cargo test --locked --workspace --features regent/kubernetes --test'
  $test kubernetes --test engines --no-run
  # Side by side, as both wait for pods most of the time. The test of programs runs last, because it needs both cores.
  tests/support/kubernetes/cluster.sh run -- sh -c '
    $0 kubernetes -- --test-threads 6 &
    $0 engines kubernetes_ -- --test-threads 3 --skip programs_run && $0 engines kubernetes_programs_run
    engines=$?
    wait $! && exit $engines' "$test"
}

suite_helm() {
  install_packages binutils docker.io python3 util-linux
  tests/support/kubernetes/cluster.sh install
  local tools=$PWD/target/helm
  if [ ! -e "$tools/complete" ]; then
    rm -rf "$tools"
    CONDA_PKGS_DIRS=$tools/downloads MAMBA_REGISTER_ENVS=false micromamba create --yes --quiet --root-prefix "$tools/downloads" \
      --prefix "$tools/conda" --override-channels --channel conda-forge kubernetes-helm=4 coredns
    rm -rf "$tools/downloads"
    touch "$tools/complete"
  fi
  export PATH="$tools/conda/bin:$PATH"
  tests/suites/helm/render.sh
  [ -n "${REGENT_TEST_BINARY-}" ] || cargo build --locked --features kubernetes
  REGENT_TEST_BINARY=$(realpath "${REGENT_TEST_BINARY:-target/debug/regent}")
  export REGENT_TEST_BINARY
  # Not below target, because the paths of Docker's sockets must be short. It remains after a failure.
  local work
  work=$(mktemp -d -t regent-helm.XXXXXX)
  tests/suites/helm/images.sh "$work"
  tests/support/kubernetes/cluster.sh run -- tests/suites/helm/cases.sh "$work"
  rm -r "$work"
}

suite_engines() {
  export REGENT_REQUIRE=docker,docker-compose,systemd,systemd-machine
  # Each test runs a whole deployment.
  cargo test --locked --workspace --test engines -- --ignored --test-threads 2
  cargo test --locked --workspace --test docker -- --ignored
}

suite_failover() {
  install_packages bubblewrap slirp4netns iproute2 iptables e2fsprogs docker.io busybox-static
  export REGENT_REQUIRE=netns,sandbox,loop,docker
  local test='cargo test --locked --workspace --test blackbox' outages status=0
  $test --no-run
  # The outages wait most of the time. The other tests run one by one beside them, because each starts many agents.
  $test -- exclusive::outages --ignored --test-threads 6 &
  outages=$!
  $test -- exclusive::machines exclusive::operators --ignored --test-threads 1 || status=$?
  wait $outages
  return $status
}

suite_streams() {
  install_packages chromium chromium-driver tigervnc-standalone-server novnc websockify xterm nginx caddy python3-venv \
    postgresql openssh-server rsync git bubblewrap slirp4netns
  local jupyter=$PWD/target/jupyter editor=$PWD/target/code-server
  if [ ! -x "$editor/bin/code-server" ]; then
    # Debian has no package of it.
    CONDA_PKGS_DIRS=$editor.downloads MAMBA_REGISTER_ENVS=false micromamba create --yes --quiet \
      --root-prefix "$editor.downloads" --prefix "$editor" --override-channels --channel conda-forge 'code-server=4.114'
    rm -rf "$editor.downloads"
  fi
  if [ ! -x "$jupyter/bin/jupyter" ]; then
    # Debian's interpreter, because sessions run as users who cannot read one in the home directory of root.
    /usr/bin/python3 -m venv "$jupyter"
    "$jupyter/bin/pip" install -q --disable-pip-version-check 'notebook==7.*'
  fi
  local autobahn=$PWD/target/autobahn
  if [ ! -x "$autobahn/bin/wstest" ]; then
    # The Autobahn test suite needs Python 2.7, which Debian no longer has.
    CONDA_PKGS_DIRS=$autobahn.downloads MAMBA_REGISTER_ENVS=false micromamba create --yes --quiet \
      --root-prefix "$autobahn.downloads" --prefix "$autobahn" --override-channels --channel conda-forge python=2.7 pip
    rm -rf "$autobahn.downloads"
    CFLAGS=-O0 "$autobahn/bin/pip" install -q --disable-pip-version-check 'autobahntestsuite==25.10.1'
  fi
  export REGENT_TEST_AUTOBAHN=$autobahn/bin/python
  export PATH="$jupyter/bin:$editor/bin:$PATH"
  export REGENT_REQUIRE=chromium,chromedriver,Xtigervnc,websockify,xterm,nginx,caddy,jupyter,code-server,psql,ssh,sshd,sandbox
  REGENT_REQUIRE+=,rsync,git,python3,autobahn
  cargo test --locked --workspace --test streams -- --ignored --test-threads 2
  cargo test --locked --workspace --test blackbox -- --ignored paths_of_copies
  cargo test --locked --workspace --test blackbox -- session_failover programs_run
}

suite_console() {
  install_packages chromium python3 tigervnc-standalone-server xterm postgresql
  export REGENT_CONSOLE=required REGENT_REQUIRE=node,python3,chromium,Xtigervnc,xterm,pgbench
  # Also builds the program, from which console/check.sh reads the types of the API.
  cargo test --locked --workspace --test console --no-run
  console/check.sh
  cargo test --locked --workspace --test console -- --ignored --test-threads 2
}

suite_go() {
  install_go
  [ -n "${REGENT_TEST_BINARY-}" ] || cargo build --locked
  export REGENT_TEST_BINARY=${REGENT_TEST_BINARY:-$PWD/target/debug/regent}
  gofmt -d clients/go tests/suites/electors
  # Every command has -race, so that the standard library is compiled once.
  go -C clients/go vet -race .
  go -C clients/go vet -race clock_other.go
  go -C clients/go test -race -count 1 .
}

suite_python() {
  install_packages python3-venv bubblewrap slirp4netns iproute2 util-linux
  [ -n "${REGENT_TEST_BINARY-}" ] || cargo build --locked
  REGENT_TEST_BINARY=$(realpath "${REGENT_TEST_BINARY:-target/debug/regent}")
  local tools=$PWD/target/python
  # Debian's interpreter, because sandboxes cannot read one in the home directory of root.
  [ -x "$tools/bin/pip" ] || /usr/bin/python3 -m venv "$tools"
  if ! cmp -s clients/python/pyproject.toml "$tools/installed.toml"; then
    "$tools/bin/pip" install -q --disable-pip-version-check --editable 'clients/python[dev]'
    cp clients/python/pyproject.toml "$tools/installed.toml"
  fi
  (
    cd clients/python
    # Sandboxes cannot reach loopback, so the Hub of the tests needs another address. It gets one in a separate network.
    export PATH="$tools/bin:$PATH" REGENT_TEST_BINARY REGENT_TEST_ADDRESS=192.0.2.1
    ruff format --check
    ruff check
    mypy
    unshare --net sh -ec 'ip link set lo up; ip address add "$REGENT_TEST_ADDRESS" dev lo; exec timeout -s INT 20m pytest -q'
  )
}

suite_electors() {
  install_go
  install_packages iproute2 iptables util-linux python3-venv
  local tools=$PWD/target/electors
  [ -x "$tools/bin/pip" ] || /usr/bin/python3 -m venv "$tools"
  "$tools/bin/pip" install -q --disable-pip-version-check --editable clients/python
  go -C tests/suites/electors build -race -buildvcs=false -o "$tools/candidate" .
  # A data race ends the candidate, which fails the test.
  export GORACE=halt_on_error=1
  export REGENT_REQUIRE=netns,electors REGENT_TEST_GO_CANDIDATE=$tools/candidate REGENT_TEST_PYTHON=$tools/bin/python
  cargo test --locked --workspace --test faults -- electors::candidates --ignored
}

suite_release() {
  install_packages binutils bubblewrap busybox-static ca-certificates docker.io iproute2 iptables jq python3-venv qemu-user \
    slirp4netns systemd util-linux
  local tools=$PWD/target/release-tests
  if [ ! -e "$tools/complete" ]; then
    rm -rf "$tools"
    CONDA_PKGS_DIRS=$tools/downloads MAMBA_REGISTER_ENVS=false micromamba create --yes --quiet --root-prefix "$tools/downloads" \
      --prefix "$tools/conda" --override-channels --channel conda-forge actionlint=1.7 kubernetes-helm=4 shellcheck=0.11
    rm -rf "$tools/downloads"
    /usr/bin/python3 -m venv "$tools"
    "$tools/bin/pip" install -q --disable-pip-version-check 'cyclonedx-python-lib[json-validation]==11.*' 'zizmor==1.33.*'
    touch "$tools/complete"
  fi
  [ -n "${REGENT_TEST_BINARY-}${REGENT_TEST_PACKAGES-}" ] || cargo build --locked
  PATH=$tools/bin:$tools/conda/bin:$PATH tests/suites/release.sh "${REGENT_TEST_PACKAGES:-${REGENT_TEST_BINARY:-target/debug/regent}}"
}

# Installs Go from conda-forge into target/go, because Debian's is too old. The race detector needs a C compiler.
install_go() {
  local root=$PWD/target/go
  install_packages gcc libc6-dev
  if [ ! -e "$root/complete" ]; then
    if ! command -v micromamba > /dev/null; then
      echo "micromamba is missing, which installs Go from conda-forge; see https://mamba.readthedocs.io" >&2
      exit 1
    fi
    rm -rf "$root"
    CONDA_PKGS_DIRS=$root/downloads MAMBA_REGISTER_ENVS=false micromamba create --yes --quiet \
      --root-prefix "$root/downloads" --prefix "$root/tools" --override-channels --channel conda-forge go-nocgo=1.26
    rm -rf "$root/downloads"
    touch "$root/complete"
  fi
  export PATH="$root/tools/bin:$PATH" GOCACHE=$root/cache GOPATH=$root/path GOTOOLCHAIN=local CGO_ENABLED=1
  # Only for Go: with another CC, Cargo would compile most crates again.
  go() { CC=gcc command go "$@"; }
}

# Whether every workload runs, not how fast.
suite_bench() {
  cargo build --locked
  local regent=$PWD/target/debug/regent
  (
    cd benches/load
    cargo fmt --check
    cargo clippy --all-targets --locked -- -D warnings
    cargo test --locked
    cargo run --locked -- --smoke --regent "$regent"
  )
}

# Installs the Debian packages that are missing, or prints the command if that is not possible.
install_packages() {
  local package missing=()
  for package in "$@"; do
    dpkg-query -W -f '${db:Status-Status}' "$package" 2> /dev/null | grep -qx installed || missing+=("$package")
  done
  [ ${#missing[@]} != 0 ] || return 0
  if [ "$(id -u)" != 0 ] || ! command -v apt-get > /dev/null; then
    echo "missing packages; run: sudo apt-get install --no-install-recommends ${missing[*]}" >&2
    exit 1
  fi
  export DEBIAN_FRONTEND=noninteractive
  apt-get -o DPkg::Lock::Timeout=300 update -q
  apt-get -o DPkg::Lock::Timeout=300 install -y -q --no-install-recommends "${missing[@]}"
}

# Content of the covered files, and versions of the packages whose behaviour the suite shows.
covered() {
  git ls-files -z --cached --others --exclude-standard -- "${covers[@]}" | LC_ALL=C sort -z | xargs -0 sha256sum
  [ -z "$packages" ] || grep -E -A 1 "^name = \"($packages)\"" Cargo.lock
}

record=tests/green/$name
if [ -n "$only_changed" ] && [ ! -e "$record" ]; then
  echo "SKIPPED: $name has no green run on record; run tests/suites/run.sh $name and commit $record"
  exit
fi
hash=$(covered | sha256sum | cut -d ' ' -f 1)
if [ -n "$only_changed" ] && [ "$(cat "$record" 2> /dev/null)" = "$hash" ]; then
  echo "$name: nothing it covers changed since its last green run"
  exit
fi
"suite_$name"
mkdir -p "$(dirname "$record")"
echo "$hash" > "$record"
