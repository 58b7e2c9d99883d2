# shellcheck shell=bash disable=SC2154
# The stage `soak`.
# tools/test reads this file, and provides the variables and functions that are not defined here.

stage_soak() {
  require gnuplot tools/internal/install-gnuplot || return
  local samples=$target/tmp/soak.csv
  rm -f "$samples" "$logs/soak.csv" "$logs/soak.svg"
  run_tests_of_this_stage it --no-capture
  # A run that has failed needs its plot most.
  step cp "$samples" "$logs/soak.csv" || return
  step gnuplot -c tests/it/cluster/soak/plot.gnuplot "$samples" "$logs/soak.svg" || return
  echo "The plot is in $logs/soak.svg."
}
