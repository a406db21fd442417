#!/bin/bash
# Install hamgr with the configuration etc/examples/EXAMPLE.toml. The script can be repeated.
#
#   provision.sh EXAMPLE init TIMING    on the first machine, with the --timing of `hamgr init`
#   provision.sh EXAMPLE join ADDRESS   on the others, with the address of the first machine
set -euo pipefail
export DEBIAN_FRONTEND=noninteractive
EXAMPLE=$1
EXAMPLES=/usr/share/doc/hamgr/examples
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

# example FILE: print one of the package's examples with the addresses of this lab.
example() {
    sed -e 's/10\.0\.0\./192.168.56./g' -e 's/10\.1\.0\./192.168.57./g' "$EXAMPLES/$1"
}

install_services() {
    require postgresql
    [[ $EXAMPLE == crm ]] || return 0
    require haproxy pgbouncer npm python3-venv
    systemctl disable --now pgbouncer
    python3 -m venv /opt/tryton
    /opt/tryton/bin/pip install -q -r "$EXAMPLES/tryton/requirements.txt"
    npm install --prefix /opt/tryton/web --install-strategy=shallow --ignore-scripts tryton-sao@8.0
    install -m 0644 "$EXAMPLES"/tryton/*.service /etc/systemd/system/
    install -m 0644 -D -t /etc/tryton "$EXAMPLES/tryton/gunicorn.conf.py"
    example tryton/trytond.conf >/etc/tryton/trytond.conf
}

# Fill the server that Debian has started. hamgr adopts it, because the other machines' are unused.
initialize_tryton() {
    local password
    password=$(openssl rand -hex 16)
    echo "PGPASSWORD=$password" >database.password
    openssl rand -hex 16 >admin.password
    runuser -u postgres -- env -C / psql -q -v ON_ERROR_STOP=1 <<END
DROP DATABASE IF EXISTS crm;
DROP ROLE IF EXISTS crm;
CREATE ROLE crm LOGIN PASSWORD '$password';
CREATE DATABASE crm OWNER crm TEMPLATE template0 ENCODING 'UTF8';
END
    echo "Initializing Tryton's database, which takes a few minutes."
    PGPASSWORD=$password TRYTONPASSFILE=admin.password \
        TRYTOND_DATABASE__URI=postgresql://crm@127.0.0.1/ /opt/tryton/bin/trytond-admin \
        -d crm -u sale_opportunity --activate-dependencies --email admin@example.com --password
}

install_password() {
    install -m 0600 database.password /etc/tryton/password
    cut -d= -f2 database.password | install -m 0600 /dev/stdin /etc/tryton/pooler-password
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

if [[ $2 == init ]]; then
    [[ -e /tmp/hamgr.deb ]] || build_package
    mv /tmp/hamgr.deb .
    ssh-keygen -y -f lab_key >>/root/.ssh/authorized_keys
    install_package
    install_services
    if [[ $EXAMPLE == crm ]]; then
        # Once the cluster exists, the database belongs to hamgr and must not be replaced.
        [[ -e /etc/hamgr/hamgr.toml ]] || initialize_tryton
        install_password
    fi
    # Without this key, `hamgr init` sets up ZooKeeper on the nodes.
    example "$EXAMPLE.toml" | sed '/^zookeeper =/d' >cluster.toml
    hamgr init --from-file cluster.toml --timing "$3"
else
    fetch "$3" hamgr.deb
    install_package
    install_services
    fetch "$3" hamgr.bundle
    if [[ $EXAMPLE == crm ]]; then
        fetch "$3" database.password
        install_password
    fi
    hamgr join hamgr.bundle
    rm hamgr.bundle
fi
usermod --append --groups hamgr vagrant
