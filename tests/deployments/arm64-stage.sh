# shellcheck shell=bash disable=SC2154
# The stage `arm64`.
# tools/test reads this file, and provides the variables and functions that are not defined here.

# cargo_for_arm64 COMMAND...: runs Cargo with Debian's cross-compilers. Under emulation, a development
# build is too slow to form a cluster.
cargo_for_arm64() {
  ROCKSDB_LIB_DIR=$target/arm64/rocksdb \
    CC_aarch64_unknown_linux_gnu="ccache aarch64-linux-gnu-gcc" \
    CXX_aarch64_unknown_linux_gnu="ccache aarch64-linux-gnu-g++" \
    CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc \
    CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUNNER=qemu-aarch64 \
    CARGO_TARGET_DIR=$target/arm64 \
    cargo "$@" --release --target aarch64-unknown-linux-gnu \
    --config profile.release.package.ratelimit-ctl.opt-level=0
}

# Prints the name of each function that reads a golden file.
golden_test_names() {
  # shellcheck disable=SC2016 # awk expands it
  grep -rl --include='*.rs' ratelimit_golden src | xargs awk '
    match($0, /fn [a-z0-9_]+/) { name = substr($0, RSTART + 3, RLENGTH - 3) }
    /assert_golden\(|SerdeFormats::|[ (]vectors\("/ { print name }' | sort -u
}

run_golden_tests_on_arm64() {
  # With the root package, third-party crates keep their features and are not compiled again.
  local selection=(--locked --package distributed-rate-limiter --lib) crate name
  while read -r crate; do
    selection+=(--package "ratelimit-$crate")
  done < <(grep -l ratelimit-golden src/*/Cargo.toml | cut -d/ -f2)
  # The tests are short, so optimising our crates again would cost more than it saves.
  for crate in core algorithm config transport client engine cluster presentation server; do
    selection+=(--config "profile.release.package.ratelimit-$crate.opt-level=0")
  done

  local names tests
  names=$(golden_test_names)
  selection+=(-E "test(/::(${names//$'\n'/|})\$/)")
  tests=$(cargo_for_arm64 nextest list "${selection[@]}") || return
  for name in $names; do
    if ! grep -q "::$name\$" <<<"$tests"; then
      echo "\`$name\` reads a golden file but is not a test; read the file in the test itself"
      return 1
    fi
  done
  cargo_for_arm64 nextest run --no-tests fail "${selection[@]}"
}

stage_arm64() {
  if [ "$(uname -m)" != x86_64 ] || [ "$(id -u)" != 0 ]; then
    cannot_run "the arm64 stage, which needs root on an x86-64 machine"
    return
  fi
  require "the toolchain for ARM64" tools/internal/install-deployment-programs arm64 || return
  # A user namespace has a binfmt_misc of its own, so the emulator is registered only there.
  local sandbox=(tests/deployments/sandbox unshare --user --map-root-user --mount)
  if ! "${sandbox[@]}" mount -t binfmt_misc none /proc/sys/fs/binfmt_misc; then
    cannot_run "the arm64 stage, which needs Linux 6.7 with binfmt_misc, and a writable /sys/fs/cgroup"
    return
  fi

  # Where the emulator finds the C and C++ libraries.
  export QEMU_LD_PREFIX=/usr/aarch64-linux-gnu
  build || return
  step tests/deployments/build-rocksdb-for-arm64 "$target/arm64/rocksdb" || return
  step cargo_for_arm64 build --locked --package distributed-rate-limiter --bins --examples || return
  step "${sandbox[@]}" python3 -B tests/deployments/arm64.py \
    "$binaries" "$target/arm64/aarch64-unknown-linux-gnu/release"
  step run_golden_tests_on_arm64
}
