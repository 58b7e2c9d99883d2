# shellcheck shell=bash disable=SC2154
# How tools/test runs its stages, keeps their logs and reports their results.

# Runs one command of a stage. If it fails, so does the stage, but only after its other commands.
step() {
  "$@" && return
  echo "FAILED: $*"
  result=FAILED
  return 1
}

cannot_run() {
  if [ -n "${CI:-}" ]; then
    echo "FAILED: cannot run $1"
    result=FAILED
  else
    echo "SKIPPED: $1"
    [ "$result" = FAILED ] || result=skipped
  fi
}

# require WHAT COMMAND...: runs an installer, which exits with 75 if it cannot download.
require() {
  "${@:2}"
  case $? in
    0) return 0 ;;
    75) cannot_run "$1, which could not be downloaded" ;;
    *) result=FAILED ;;
  esac
  return 1
}

# Whether this machine can run the tests that are marked `#[ignore = "needs root"]`.
has_privileges() {
  unshare --mount --pid --fork sh -ec '
    mount -t tmpfs tmpfs /run
    mkdir /run/upper /run/work
    mount -t overlay -o lowerdir=/etc,upperdir=/run/upper,workdir=/run/work overlay /etc' &&
    unshare --user --map-root-user --time \
      test /proc/self/ns/time -ef /proc/self/ns/time_for_children
} 2>/dev/null

# Runs a stage, and writes its output to $logs/STAGE.log and its verdict to $logs/STAGE.result.
run_stage() {
  local result=ok started=$SECONDS
  {
    printf '\n== %s\n' "$1"
    "stage_${1//-/_}"
    printf '%-12s %-8s %4d s\n' "$1" "$result" $((SECONDS - started)) | tee "$logs/$1.result"
  } 2>&1 | tee "$logs/$1.log"
}

# Many tests mostly wait, so the lints run beside them at the lowest priority. They need their own
# build directory, because Cargo locks it.
run_lint_stage() {
  CARGO_TARGET_DIR=$target/lint run_stage "$1"
}

start_lints_in_background() {
  # Job control gives them a process group, which can be stopped as a whole.
  set -m
  (
    renice -n 19 -p "$BASHPID"
    run_lint_stage lint
    run_lint_stage docs
  ) </dev/null >/dev/null &
  lints=$!
  set +m
  trap 'kill -- "-$lints" 2>/dev/null' EXIT
}

wait_for_lints() {
  wait "$lints"
  trap - EXIT
  cat "$logs/lint.log" "$logs/docs.log"
}

# Prints the verdict of each stage, and repeats nextest's summaries. Fails if any stage has failed.
summarize() {
  local status=0 stage
  printf '\n== results after %d s; the logs are in %s\n' "$SECONDS" "$logs"
  for stage in "${stages[@]}"; do
    cat "$logs/$stage.result"
    grep -aE '^(FAILED|SKIPPED): ' "$logs/$stage.log"
    grep -qwE 'ok|skipped' "$logs/$stage.result" || status=1
  done
  if [ "$run_ignored" != all ]; then
    echo "SKIPPED: the tests that need root, for mounts and namespaces"
  fi
  for stage in "${stages[@]}"; do
    # A summary is followed by an indented line for each test that failed.
    awk '!/^ / { show = 0 } /^ +Summary \[/ { show = 1 } show && /\[ *[0-9.]+s\]/' "$logs/$stage.log"
  done
  return $status
}
