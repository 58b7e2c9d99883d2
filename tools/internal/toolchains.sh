# shellcheck shell=sh
# Functions that put the SDKs' toolchains on the PATH. Source this file at the repository's root.
#
# If a toolchain is missing, it is installed into target/ from conda-forge where micromamba, mamba
# or conda is available, and otherwise from Debian, which must then be version 13 or newer.
# Python always comes from Debian.

install_from_debian() {
  sudo=
  [ "$(id -u)" = 0 ] || sudo=sudo
  $sudo apt-get update -qq -o Acquire::Retries=5
  DEBIAN_FRONTEND=noninteractive $sudo apt-get install -y -qq -o Acquire::Retries=5 --no-install-recommends "$@" >/dev/null
}

# require PROGRAM CONDA_PACKAGE DEBIAN_PACKAGE
require() {
  prefix=$PWD/target/toolchains/${2%=*}
  PATH=$PATH:$prefix/bin
  if command -v "$1" >/dev/null; then
    return
  elif conda=$(command -v micromamba || command -v mamba || command -v conda); then
    "$conda" create --quiet --yes --prefix "$prefix" --override-channels --channel conda-forge "$2" >/dev/null
  else
    install_from_debian "$3"
  fi
}

require_python() {
  python3 -c 'import ensurepip, venv' 2>/dev/null || install_from_debian python3 python3-venv
}

require_node() {
  require npm nodejs=22 npm
}

require_go() {
  require go go=1.26 golang-go
}
