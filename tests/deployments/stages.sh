# shellcheck shell=bash disable=SC2154
# The stages `systemd`, `install`, `container` and `kubernetes`.
# tools/test reads this file, and provides the variables and functions that are not defined here.

# run_deployment NAME PART...: runs tests/deployments/NAME.py on packages of a release build. The
# parts are those of tools/internal/install-deployment-programs.
run_deployment() {
  if ! tests/deployments/sandbox true; then
    cannot_run "the $1 stage, which needs root, iproute2 and a writable /sys/fs/cgroup"
    return
  fi
  require "the programs of the $1 stage" tools/internal/install-deployment-programs "${@:2}" ||
    return
  build_release || return
  rm -rf target/deployments/packages
  local packages=(tarball deb)
  [ "$1" != systemd ] || packages+=(wheel python-sdk)
  step tools/release --binaries "$target/pgo" --out target/deployments/packages "${packages[@]}" || return
  step tests/deployments/sandbox python3 -B "tests/deployments/$1.py"
}

stage_systemd() {
  run_deployment systemd systemd
}

stage_install() {
  if ! unshare --net ip link set lo up; then
    cannot_run "the install stage, which needs root and iproute2"
    return
  fi
  require "the programs of the install stage" tools/internal/install-deployment-programs || return
  build_release || return
  rm -rf target/deployments/packages
  step tools/release --binaries "$target/pgo" --out target/deployments/packages tarball || return
  step python3 -B tests/deployments/install.py
}

stage_container() {
  step src/sdk/python/make-venv || return
  run_deployment container docker
}

stage_kubernetes() {
  run_deployment kubernetes docker kubernetes
  require "the third-party programs" tools/internal/install-test-programs --slow || return
  run_tests_of_this_stage it
}
