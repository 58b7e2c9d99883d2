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

# Runs a stage, and writes its output to $logs/STAGE.log and its verdict to $logs/STAGE.result.
# The verdict has the wall time, and the CPU time of all the processes that the stage waited for.
run_stage() {
  local stage=$1
  local result=ok
  local TIMEFORMAT='%0R %0U %0S'
  local wall user system
  {
    printf '\n== %s\n' "$stage"
    { time "stage_${stage//-/_}" 2>&1; } 2>"$logs/$stage.time"
    read -r wall user system <"$logs/$stage.time"
    printf '%-16s %-8s %5d s wall %5d s CPU\n' "$stage" "$result" "$wall" $((user + system)) \
      >"$logs/$stage.result"
  } 2>&1 | tee "$logs/$stage.log"

  print_slowest_tests "$logs/$stage.log" | tee -a "$logs/$stage.log"
  tee -a "$logs/$stage.log" <"$logs/$stage.result"
}

# Prints the ten slowest tests in a log of nextest, whose lines read `PASS [  1.234s] (1/9) NAME`.
print_slowest_tests() {
  sed -nE 's/^ +(PASS|FAIL|LEAK|TIMEOUT) \[ *([0-9.]+)s\] +(\([ 0-9/]+\) +)?/\2 /p' "$1" |
    sort --unique --key=2 |
    sort --reverse --numeric-sort |
    awk 'NR == 1 { print "slowest tests:" } NR <= 10 { printf "%8.1f s  %s %s\n", $1, $2, $3 }'
}

run_stages() {
  local stage
  for stage; do
    run_stage "$stage"
  done
}

# Runs two stages at once. The output of the second follows that of the first.
run_side_by_side() {
  run_stage "$2" </dev/null >/dev/null &
  local second=$!
  run_stage "$1"
  wait "$second"
  cat "$logs/$2.log"
}

# Runs stages on the CPU time that is left while the tests of real processes wait. They may get
# none for minutes, so they must not depend on the clock.
start_in_background() {
  background_stages=("$@")
  # Job control gives them a process group, which can be stopped as a whole.
  set -m
  (
    chrt --idle --pid 0 "$BASHPID"
    run_stages "$@"
  ) </dev/null >/dev/null &
  background_job=$!
  set +m
  trap 'kill -- "-$background_job" 2>/dev/null' EXIT
}

# Waits for those stages, and prints their output.
wait_for_background() {
  local stage
  wait "$background_job"
  trap - EXIT
  for stage in "${background_stages[@]}"; do
    cat "$logs/$stage.log"
  done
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
  if [ "$tier" != quick ] && ! $can_use_root; then
    echo "SKIPPED: the tests that need root, for mounts and namespaces"
  fi
  for stage in "${stages[@]}"; do
    # A summary is followed by an indented line for each test that failed.
    awk '!/^ / { show = 0 } /^ +Summary \[/ { show = 1 } show && /\[ *[0-9.]+s\]/' "$logs/$stage.log"
  done
  return $status
}
