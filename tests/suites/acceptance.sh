#!/usr/bin/env bash
# Runs the integration tests of StreamSpace v2 on one runtime, and prints their table. Fails if a target is missed.
#
#   tests/suites/acceptance.sh [process|docker|kubernetes]
#
# `process` needs only Rust. The others need root, and the tools of `tests/support/install.sh acceptance`.
set -euo pipefail
cd "$(dirname "$0")/../.."

with_all_features=(tests/run.sh --profile suites --ignore-default-filter --no-capture --test blackbox)

case ${1:-process} in
  # The same build as that of the README's test command.
  process) exec cargo test --workspace --locked --test blackbox -- --ignored --exact --nocapture acceptance::on_processes ;;
  docker) exec "${with_all_features[@]}" acceptance::on_docker ;;
  kubernetes)
    tests/run.sh --test blackbox --no-run
    exec tests/support/kubernetes/cluster.sh run -- "${with_all_features[@]}" acceptance::on_kubernetes
    ;;
  *)
    echo "usage: just acceptance [process|docker|kubernetes]" >&2
    exit 2
    ;;
esac
