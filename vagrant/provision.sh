#!/bin/bash
# Install hamgr for the EXAMPLE crm or postgresql. The script can be repeated.
#
#   provision.sh EXAMPLE init TIMING    on the first machine, with the --timing of `hamgr init`
#   provision.sh EXAMPLE join ADDRESS   on the others, with the address of the first machine
#   provision.sh crm install            afterwards on the last one
set -euo pipefail
export DEBIAN_FRONTEND=noninteractive
EXAMPLE=$1
SOURCE=/usr/src/hamgr
WORK=~root/hamgr-lab
# With libvirt, the machines boot in parallel, and the first one has the most to do.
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

# require PACKAGE...: install Debian packages, unless the box has them.
require() {
    dpkg --status "$@" >/dev/null 2>&1 && return
    apt-get update -q
    apt-get install -qy --no-install-recommends "$@"
}

# Print the package's example for PostgreSQL with the addresses of this lab. The CRM needs only
# its nodes. Without the key `zookeeper`, `hamgr init` sets up ZooKeeper on the nodes.
configuration() {
    local script='s/10\.0\.0\./192.168.56./g; s/10\.1\.0\./192.168.57./g; /^zookeeper =/d; /^#/d'
    [[ $EXAMPLE != crm ]] || script+='; /^\[group\./,$d'
    sed "$script" /usr/share/doc/hamgr/examples/postgresql.toml
}

install_services() {
    require postgresql
    [[ $EXAMPLE == crm ]] || return 0
    require haproxy nginx pgbouncer
    [[ ! -e /opt/tryton/web/node_modules/tryton-sao ]] || return 0
    require npm python3-venv
    python3 -m venv /opt/tryton
    /opt/tryton/bin/pip install -q \
        'trytond-sale-opportunity==8.0.*' 'psycopg[binary,pool]==3.*' 'gunicorn==27.*'
    npm install --prefix /opt/tryton/web --install-strategy=shallow --ignore-scripts tryton-sao@8.0
}

has_crm() { grep -qs '^\[app\.crm\]' /etc/hamgr/hamgr.toml; }

install_crm() {
    # The first installation needs all machines, and names one that is still missing.
    has_crm || hamgr status --wait "$WAIT_S" || true
    hamgr app install tryton --address 192.168.56.100/24 --yes | tee "$WORK/install.log"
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

if [[ $2 == install ]]; then
    install_crm
    exit
fi

install -d -m 0700 "$WORK" /root/.ssh
cd "$WORK"
install -m 0600 /tmp/lab_key lab_key
rm /tmp/lab_key

if [[ $2 == init ]]; then
    [[ -e /tmp/hamgr.deb ]] || build_package
    mv /tmp/hamgr.deb .
    ssh-keygen -y -f lab_key >>/root/.ssh/authorized_keys
    install_package
    install_services
    configuration >cluster.toml
    has_crm || hamgr init --from-file cluster.toml --timing "$3"
else
    fetch "$3" hamgr.deb
    install_package
    install_services
    fetch "$3" hamgr.bundle
    hamgr join hamgr.bundle
    rm hamgr.bundle
fi
usermod --append --groups hamgr vagrant
