# shellcheck shell=sh
# Functions that put the SDKs' toolchains on the PATH. Source this file at the repository's root.
#
# If a toolchain is missing, it is installed into target/ from conda-forge where micromamba, mamba
# or conda is available, and otherwise from Debian, which must then be version 13 or newer.
# Python and Node.js never come from Debian, whose releases of them are too old.

install_from_debian() {
  sudo=
  [ "$(id -u)" = 0 ] || sudo=sudo
  $sudo apt-get update -qq -o Acquire::Retries=5
  DEBIAN_FRONTEND=noninteractive $sudo apt-get install -y -qq -o Acquire::Retries=5 --no-install-recommends "$@" >/dev/null
}

find_conda() {
  command -v micromamba || command -v mamba || command -v conda
}

# Installs a package into $prefix, with the program $conda.
install_from_conda() {
  "$conda" create --quiet --yes --prefix "$prefix" --override-channels --channel conda-forge "$1" >/dev/null
}

# require PROGRAM CONDA_PACKAGE [DEBIAN_PACKAGE]
require() {
  prefix=$PWD/target/toolchains/${2%=*}
  PATH=$PATH:$prefix/bin
  if command -v "$1" >/dev/null; then
    return
  elif conda=$(find_conda); then
    install_from_conda "$2"
  elif [ $# -eq 3 ]; then
    install_from_debian "$3"
  else
    echo "$0: $1 is missing; install $2, or micromamba so that it is installed for you" >&2
    return 1
  fi
}

require_python() {
  prefix=$PWD/target/toolchains/python
  PATH=$prefix/bin:$PATH
  if python3 -c 'import ensurepip, sys; sys.exit(sys.version_info < (3, 15))' 2>/dev/null; then
    return
  elif conda=$(find_conda); then
    install_from_conda python=3.15
    hash -r
  else
    echo "$0: put Python 3.15 with its module venv on the PATH, or micromamba so that it is installed for you" >&2
    return 1
  fi
}

require_node() {
  require npm nodejs=26 || return
  if [ "$(node --print 'parseInt(process.versions.node)')" -lt 26 ]; then
    echo "$0: $(command -v node) is Node.js $(node --version); put version 26 or newer on the PATH" >&2
    return 1
  fi
}

# An older Go downloads the version that go.mod requires.
require_go() {
  require go go golang-go
}

require_java() {
  require javac openjdk=25 openjdk-25-jdk-headless
  require mvn maven maven
}
