#!/bin/bash
# check_installation.sh PACKAGE: install the package on this machine, and import its modules. If
# systemd runs, also form a cluster of one node. Nothing is undone, so use a disposable machine.
set -euo pipefail

if [[ $# != 1 || ! -f $1 ]]; then
    echo "expected one package, not: $*; run 'make deb', and delete older packages" >&2
    exit 2
fi
if [[ -e /etc/hamgr/hamgr.toml ]]; then
    echo "this machine is a node of a cluster; run the test on a disposable one" >&2
    exit 1
fi
((EUID == 0)) || exec sudo "$0" "$@"

export DEBIAN_FRONTEND=noninteractive
apt-get update -q
apt-get install -qy "$(realpath "$1")"
/usr/lib/hamgr/current/bin/python3 -I "$(dirname "$0")/check_imports.py"
hamgr config check --no-files /usr/share/doc/hamgr/examples/hamgr.toml

[[ -d /run/systemd/system ]] || exit 0
trap 'journalctl --no-pager -t hamgr -t hamgr-zookeeper' ERR
cd "$(mktemp -d)"
read -r address _ < <(hostname -I)
hamgr init --name test --node "n1=$address" --timing 1s
hamgr status --wait
