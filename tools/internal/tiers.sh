# shellcheck shell=bash disable=SC2034,SC2154
# How tools/test chooses the Rust tests of a tier.
#
# A test without `#[ignore]` is in the quick tier. Any other test says in that attribute why it
# is not, and which command runs it:
#
#   #[ignore = "takes long (tools/test --all)"]
#   #[ignore = "needs root and a quiet machine (tools/test --slow power-cut)"]
#
# tests/it/tiers.rs checks that every reason names a stage that runs the test.

# run_tests BINARIES FILTER [OPTION...]: runs the tests of the current $tier that match FILTER. In the
# slow tier, they must also name the current $stage.
#
# BINARIES is Cargo's option for the test binaries to build. FILTER and the options go to nextest,
# which runs under $nextest_wrapper if that is set.
run_tests() {
  local selection=$1
  local filter="($2)"
  local options=("${@:3}")
  local ignored
  if ! ignored=$(list_ignored_tests "$selection"); then
    echo "FAILED: the tests do not compile"
    result=FAILED
    return 1
  fi

  case $tier in
    all) filter+=" - $(whose_reason_has '(tools/test --slow ')" ;;
    slow) filter+=" & $(whose_reason_has "(tools/test --slow $stage)")" ;;
  esac
  $can_use_root || filter+=" - $(whose_reason_has ' root ')"

  if [ "$tier" != quick ]; then
    options+=(--run-ignored all)
    # .cargo/config.toml sets PROPTEST_CASES for every test, unless the caller has. This runner
    # removes it again, so that each property uses its own number of cases.
    local runner="target.'cfg(unix)'.runner='env -u PROPTEST_CASES'"
    [ -n "${PROPTEST_CASES:-}" ] || options+=(--config "$runner")
  fi

  local settings=$logs/$stage.nextest.toml
  print_settings_to_run_alone "$(whose_reason_has 'a quiet machine')" >"$settings"

  # Not through `step`, whose report of a failure would show the whole filter.
  "${nextest_wrapper:-command}" cargo nextest run "${workspace[@]}" --cargo-profile "$profile" \
    "$selection" --tool-config-file "tiers:$settings" --filterset "$filter" "${options[@]}" && return
  local status=$?
  echo "FAILED: the tests of the stage $stage"
  result=FAILED
  return $status
}

# run_tests_of_this_stage BINARY [OPTION...]: runs the tests in tests/BINARY that name the current
# slow stage.
run_tests_of_this_stage() {
  run_tests "--test=$1" 'all()' "${@:2}"
}

# list_ignored_tests BINARIES: builds the tests, and prints the name and the reason of each ignored one.
# `--list` would leave out the reasons. With `--bench`, the harness runs no test, but prints them.
list_ignored_tests() {
  cargo test "${workspace[@]}" --profile "$profile" "$1" --no-run >&2 || return
  cargo test "${workspace[@]}" --profile "$profile" "$1" --quiet -- --bench --format pretty |
    sed -n 's/^test \([^ ]*\).* \.\.\. ignored, /\1 /p'
}

# Prints nextest's filter for the $ignored tests whose reason contains the given text.
whose_reason_has() {
  local names
  names=$(grep --fixed-strings -- "$1" <<<"$ignored" | cut -d' ' -f1 | paste -sd'|')
  echo "test(/^($names)\$/)"
}

# Prints nextest's settings under which each test of a filter runs alone. Those tests go first, so
# that none has to wait for a neighbour to finish.
print_settings_to_run_alone() {
  cat <<TOML
[[profile.default.overrides]]
filter = '$1'
threads-required = "num-test-threads"
priority = 1
TOML
}

# Whether this machine can run the tests that need root.
has_privileges() {
  unshare --mount --pid --fork sh -ec '
    mount -t tmpfs tmpfs /run
    mkdir /run/upper /run/work
    mount -t overlay -o lowerdir=/etc,upperdir=/run/upper,workdir=/run/work overlay /etc' &&
    unshare --user --map-root-user --time \
      test /proc/self/ns/time -ef /proc/self/ns/time_for_children
} 2>/dev/null
