#!/bin/bash
# Install hamgr as docs/how-to/install.md describes. The script can be repeated.
#
#   provision.sh init OPTION...   on the first machine, with the options of `hamgr init`
#   provision.sh join ADDRESS     on the others, with the address of the first machine
set -euo pipefail
export DEBIAN_FRONTEND=noninteractive
SOURCE=/usr/src/hamgr
WORK=~root/hamgr-lab
# With libvirt, the machines boot in parallel, and the first one may have to build the package.
WAIT_S=3600

install_package() {
    # A box that already has the dependencies needs no package mirror.
    if ! dpkg --install "$WORK/hamgr.deb" >/dev/null 2>&1; then
        apt-get update -q
        apt-get install -qy --no-install-recommends --fix-broken --reinstall "$WORK/hamgr.deb"
    fi
}

build_package() {
    apt-get update -q
    apt-get install -qy --no-install-recommends make
    rm -f "$SOURCE"/build/hamgr_*.deb
    make -C "$SOURCE" deb
    cp "$SOURCE"/build/hamgr_*.deb /tmp/hamgr.deb
}

# fetch ADDRESS FILE: copy a file from the first machine as soon as it exists there.
fetch() {
    local error
    until error=$(scp -q -i lab_key -o BatchMode=yes -o StrictHostKeyChecking=accept-new \
        "root@$1:$WORK/$2" . 2>&1); do
        if ((SECONDS > WAIT_S)); then
            echo "cannot fetch $2 from $1: $error; run \`vagrant up n1\` first" >&2
            return 1
        fi
        sleep 15
    done
}

install -d -m 0700 "$WORK" /root/.ssh
cd "$WORK"
install -m 0600 /tmp/lab_key lab_key
rm /tmp/lab_key

if [[ $1 == init ]]; then
    [[ -e /tmp/hamgr.deb ]] || build_package
    mv /tmp/hamgr.deb .
    ssh-keygen -y -f lab_key >>/root/.ssh/authorized_keys
    install_package
    hamgr "$@"
else
    fetch "$2" hamgr.deb
    install_package
    fetch "$2" hamgr.bundle
    hamgr join hamgr.bundle
    rm hamgr.bundle
fi
usermod --append --groups hamgr vagrant
