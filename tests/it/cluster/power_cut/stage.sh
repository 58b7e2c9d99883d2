# shellcheck shell=bash disable=SC2154
# The stage `power-cut`.
# tools/test reads this file, and provides the variables and functions that are not defined here.

# Runs a command with its own mounts, processes and network, and with temporary files in memory.
# However it ends, all of these vanish, and the kernel frees the loop devices that it has mounted.
# Unlike tests/deployments/sandbox, it needs no cgroups, and keeps the caller's share of the CPU.
in_namespaces() {
  # shellcheck disable=SC2016 # the inner shell expands it
  TMPDIR=/run unshare --mount --net --pid --fork --kill-child --mount-proc sh -ec '
    mount -t tmpfs tmpfs /run
    ip link set lo up
    exec "$@"' sh "$@"
}

# Whether this machine can mount an ext4 image for each of three nodes, and shut it down.
can_cut_power() {
  # shellcheck disable=SC2016 # the inner shell expands it
  in_namespaces sh -ec '
    for disk in /run/1 /run/2 /run/3; do
      truncate --size 16M "$disk.image"
      mkfs.ext4 -q "$disk.image"
      mkdir "$disk"
      mount -o loop "$disk.image" "$disk"
      xfs_io -x -c shutdown "$disk"
    done'
}

stage_power_cut() {
  if ! unshare --mount --net --pid --fork true; then
    cannot_run "the power-cut stage, which needs root, for mounts and namespaces"
    return
  fi
  require "e2fsprogs and xfsprogs" tools/internal/install-deployment-programs ext4 || return
  if ! can_cut_power; then
    cannot_run "the power-cut stage, which needs three free loop devices and a kernel with ext4"
    return
  fi
  # Only nextest runs in the namespaces. The tests are built outside, where Cargo can download crates.
  nextest_wrapper=in_namespaces can_use_root=true run_tests_of_this_stage it --no-capture
}
